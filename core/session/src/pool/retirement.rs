//! Ends a [relay](super::relay) that is no longer needed, but that the client cannot simply close
//! (Relays 3).
//!
//! Closing it would start the `reconnect_grace` of its waiters, and the timer of any
//! `release_after_disconnect` that it has carried. Instead:
//!
//! 1. The relay's requests are resent on a better connection, and a ping follows them.
//! 2. Once that is answered, the relay's next ping asks the node to close it, which starts no timer
//!    (Disconnected holders 2).
//! 3. The locks are verified, which enables the option on the other connection.

use crate::io::{PoolConnectionId, PoolSlot};
use crate::pool::Pool;
use crate::pool::connection::Connection;
use crate::time::Timestamp;

/// The progress of a relay's retirement.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Retirement {
    #[default]
    None,
    /// It has no requests any more. If it had some, they were resent at this time.
    Drained(Option<Timestamp>),
    /// A ping has asked the node to close the connection.
    Requested,
    /// The node has answered that ping, so the connection is about to end.
    Confirmed,
}

impl Pool {
    /// Returns a relay whose requests the caller must now resend. The session must call this after
    /// every input, until it returns `None`.
    pub(crate) fn poll_retirement(&mut self, now: Timestamp) -> Option<PoolConnectionId> {
        for slot in 0..self.connections.len() {
            if !self[slot].is_relay() {
                continue;
            }

            match (self[slot].stream.retirement, self.is_obsolete(&self[slot])) {
                (Retirement::None, true) => {
                    let has_requests = !self[slot].stream.liveness.is_idle();
                    if has_requests {
                        self.ping_direct_connections();
                    }
                    self[slot].stream.retirement = Retirement::Drained(has_requests.then_some(now));
                    return Some(self[slot].id);
                }
                // The relay is needed again, so it may get new requests.
                (Retirement::Drained(_), false) => self[slot].stream.retirement = Retirement::None,
                _ => {}
            }
        }
        None
    }

    /// Decides whether the ping that is due on `slot` asks the node to close the connection.
    pub(super) fn prepare_ping(&mut self, slot: PoolSlot) {
        if let Retirement::Drained(resent_at) = self[slot].stream.retirement
            && self.is_obsolete(&self[slot])
            && resent_at.is_none_or(|at| self.has_node_read_requests(at))
        {
            self[slot].stream.retirement = Retirement::Requested;
        }
    }

    /// Makes a ping follow the requests that move to the direct connections of the own node.
    fn ping_direct_connections(&mut self) {
        for connection in &mut self.connections {
            if !connection.is_relay() && connection.is_up() && self.nodes.is_own(connection) {
                connection.stream.liveness.request_ping();
            }
        }
    }

    /// Returns whether the own node has read the requests that were sent directly until `time`. On a
    /// lossy path, they can take longer than the `reconnect_grace` that closing a relay starts.
    fn has_node_read_requests(&self, time: Timestamp) -> bool {
        let mut own = self.direct().filter(|c| c.is_up() && self.nodes.is_own(c));
        own.all(|c| c.stream.liveness.is_idle() || c.stream.answered_ping_at >= Some(time))
    }

    /// Handles the reply to the latest ping on `slot`.
    pub(super) fn confirm_retirement(&mut self, slot: PoolSlot) {
        let stream = &mut self.connections[slot].stream;
        if stream.retirement == Retirement::Requested {
            stream.retirement = Retirement::Confirmed;
            self.nodes.needs_verification |= std::mem::take(&mut stream.uses_disconnect_timer);
        }
    }

    /// Returns whether a relay is established and not needed. The check of a rival may need any
    /// connection.
    fn is_obsolete(&self, relay: &Connection) -> bool {
        relay.is_up() && !self.is_needed(relay.id.slot) && !self.nodes.is_checking()
    }
}
