//! Ends a [relay](super::relay) that is no longer needed, but that the client cannot simply close
//! (Relays 3).
//!
//! Closing it would start the `reconnect_grace` of its waiters, and the timer of any
//! `release_after_disconnect` that it has carried. Instead:
//!
//! 1. The relay's requests are resent on a better connection.
//! 2. Its next ping asks the node to close it, which starts no timer (Disconnected holders 2).
//! 3. The locks are verified, which enables the option on the other connection.

use crate::io::{PoolConnectionId, PoolSlot};
use crate::pool::Pool;
use crate::pool::connection::Connection;

/// The progress of a relay's retirement.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Retirement {
    #[default]
    None,
    /// Its requests have been resent.
    Drained,
    /// A ping has asked the node to close the connection.
    Requested,
    /// The node has answered that ping, so the connection is about to end.
    Confirmed,
}

impl Pool {
    /// Returns a relay whose requests the caller must now resend. The session must call this after
    /// every input, until it returns `None`.
    pub(crate) fn poll_retirement(&mut self) -> Option<PoolConnectionId> {
        for slot in 0..self.connections.len() {
            if !self[slot].is_relay() {
                continue;
            }

            match (self[slot].stream.retirement, self.is_obsolete(&self[slot])) {
                (Retirement::None, true) => {
                    self[slot].stream.retirement = Retirement::Drained;
                    return Some(self[slot].id);
                }
                // The relay is needed again, so it may get new requests.
                (Retirement::Drained, false) => self[slot].stream.retirement = Retirement::None,
                _ => {}
            }
        }
        None
    }

    /// Decides whether the ping that is due on `slot` asks the node to close the connection.
    pub(super) fn prepare_ping(&mut self, slot: PoolSlot) {
        if self[slot].stream.retirement == Retirement::Drained && self.is_obsolete(&self[slot]) {
            self[slot].stream.retirement = Retirement::Requested;
        }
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
