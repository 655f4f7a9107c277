//! Finds a way around a stalled connection that has requests in flight (Clients 4).
//!
//! A connection is *stalled* if the response to its ping is late (see [`super::liveness`]). The
//! [pool](super) defines the *own node*. After a stall:
//!
//! 1. The stalled connection ranks lower. New requests avoid it, unless it is the only way to the
//!    own node or carries an earlier request for their key.
//! 2. The client pings its responsive connections, and asks the other nodes for their status.
//! 3. If no responsive connection leads to the same node, the client dials a *spare*: another
//!    connection to the same address.
//! 4. Once a connection that [can replace](Pool::can_replace) the stalled one has answered its
//!    ping, it has *overtaken* the stalled connection, whose requests are resent. The stalled
//!    connection stays open, and may still answer first.

use crate::io::{PoolConnectionId, PoolSlot};
use crate::pool::Pool;
use crate::pool::connection::{Connection, Transmission};
use crate::tags::Tags;
use crate::time::Timestamp;
use fairlock_protocol::Request;

impl Pool {
    /// Takes steps 2 and 3 of the module's description. The session calls this repeatedly, but it
    /// pings each connection only once for each stall.
    pub(crate) fn bypass_stalls(&mut self, tags: &mut Tags, now: Timestamp) {
        let Some(stalled_at) = self.iter().filter_map(Connection::blocking_since).max() else {
            return;
        };

        for slot in 0..self.connections.len() {
            self.ping_after_stall(slot, stalled_at, tags, now);
            self.dial_spare_if_needed(slot, now);
        }
    }

    /// Pings a responsive connection, unless it has been pinged since `stalled_at`.
    fn ping_after_stall(
        &mut self,
        slot: PoolSlot,
        stalled_at: Timestamp,
        tags: &mut Tags,
        now: Timestamp,
    ) {
        if !self[slot].is_responsive() || self[slot].stream.liveness.last_ping() >= stalled_at {
            return;
        }

        // After a split brain, another node can be active without having announced it. Its status
        // reveals that.
        if !self.is_own(slot) {
            self[slot].send(&Request::Status, tags.allocate(), now);
        }
        self[slot].send_ping(tags.allocate(), now);
    }

    /// Dials a spare if `slot` needs one, unless its address has a spare or a dial in progress.
    fn dial_spare_if_needed(&mut self, slot: PoolSlot, now: Timestamp) {
        let is_spare_or_dial = |c: &Connection| !c.is_seed || c.is_connecting();
        if self.needs_spare(&self[slot])
            && !self[slot].siblings(&self.connections).any(is_spare_or_dial)
            && let Some(spare) = self.add_discovered(&self[slot].address.clone())
        {
            self.connect(spare, now);
            self.connect_to_peers(now);
        }
    }

    /// Returns whether `connection` needs a spare. It does if it is *cut off*, that is, stalled
    /// with no responsive connection to the same node, and requests are waiting on any connection
    /// that is cut off.
    pub(super) fn needs_spare(&self, connection: &Connection) -> bool {
        let is_cut_off = |stalled: &Connection| {
            let is_alternative = |c: &Connection| c.is_responsive() && c.node == stalled.node;
            stalled.is_stalled() && !self.iter().any(is_alternative)
        };
        let is_blocked = |c: &Connection| c.blocking_since().is_some() && is_cut_off(c);
        is_cut_off(connection) && self.iter().any(is_blocked)
    }

    /// Returns the stalled connections whose requests should move, now that `ping` was answered.
    ///
    /// Only a ping that was sent after the stall shows that its connection is faster. Otherwise the
    /// requests on a slow path would move back and forth, and never stay for their replies.
    pub(crate) fn overtaken_by(&self, ping: Transmission) -> Vec<PoolConnectionId> {
        let faster = &self[ping.connection.slot];
        let is_overtaken = |c: &&Connection| {
            let stalled_at = c.stream.liveness.stalled_at();
            stalled_at.is_some_and(|at| at <= ping.sent_at) && self.can_replace(faster, c)
        };
        self.iter().filter(is_overtaken).map(|c| c.id).collect()
    }

    /// Returns whether `other` can take the requests of `connection`. It must be responsive and
    /// rank at least as high. If `connection` leads to the own node, so must `other`, even if that
    /// node is suspect.
    pub(super) fn can_replace(&self, other: &Connection, connection: &Connection) -> bool {
        other.is_responsive()
            && self.nodes.rank(other) <= self.nodes.rank(connection)
            && (self.nodes.is_own(other) || !self.nodes.is_own(connection))
    }
}
