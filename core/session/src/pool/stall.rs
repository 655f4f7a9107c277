//! Finds a way around a stalled connection (Clients 4).

use crate::io::{PoolConnectionId, PoolSlot};
use crate::pool::Pool;
use crate::pool::connection::{Connection, Transmission};
use crate::tags::Tags;
use crate::time::Timestamp;
use fairlock_protocol::Request;

impl Pool {
    /// Looks for another way to the servers while a stalled connection has requests in flight. It
    /// pings the other connections, and dials a spare one if none of them leads to the same node.
    pub(crate) fn probe(&mut self, tags: &mut Tags, now: Timestamp) {
        let Some(since) = self.iter().filter_map(Connection::blocking_since).max() else {
            return;
        };
        for slot in 0..self.iter().len() {
            if self[slot].is_responsive() && self[slot].stream.liveness.last_ping() < since {
                // After a split brain, another node can be active without having announced it.
                if !self.is_active(slot) {
                    self[slot].send(&Request::Status, tags.allocate(), now);
                }
                self[slot].send_ping(tags.allocate(), now);
            }
            let is_attempt = |c: &Connection| !c.is_seed || c.is_connecting();
            if self.needs_spare(slot)
                && !self.siblings(slot).any(is_attempt)
                && let Some(spare) = self.add_discovered(&self[slot].address.clone())
            {
                self.connect(spare, now);
                self.connect_to_peers(now);
                // The address is a load balancer, which may choose yet another node for the spare.
                if self.siblings(slot).any(Connection::is_responsive) {
                    self.start_reopening(now);
                }
            }
        }
    }

    /// Returns whether `slot` and all other connections to its node are stalled, while requests
    /// wait for such a node.
    pub(crate) fn needs_spare(&self, slot: PoolSlot) -> bool {
        let is_cut_off = |stalled: &Connection| {
            let is_alternative = |c: &Connection| c.is_responsive() && c.node == stalled.node;
            stalled.is_stalled() && !self.iter().any(is_alternative)
        };
        let is_blocked = |c: &Connection| c.blocking_since().is_some() && is_cut_off(c);
        is_cut_off(&self[slot]) && self.iter().any(is_blocked)
    }

    /// Returns the stalled connections whose requests should move, now that `ping` was answered.
    ///
    /// Only a ping that was sent after the stall shows that its connection is faster. Otherwise the
    /// requests on a slow path would move back and forth, and never stay for their replies.
    pub(crate) fn overtaken_by(&self, ping: Transmission) -> Vec<PoolConnectionId> {
        let faster = &self[ping.connection.slot];
        let is_overtaken = |c: &&Connection| {
            c.stream
                .liveness
                .stalled_at()
                .is_some_and(|at| at <= ping.sent_at)
                && self.can_stand_in(faster, c)
                && (faster.is_healthy() || !c.is_healthy())
        };
        self.iter().filter(is_overtaken).map(|c| c.id).collect()
    }

    /// Returns whether `other` is responsive, and leads to the active node if `connection` does.
    pub(super) fn can_stand_in(&self, other: &Connection, connection: &Connection) -> bool {
        other.is_responsive()
            && (self.is_active(other.id.slot) || !self.is_active(connection.id.slot))
    }
}
