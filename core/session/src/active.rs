//! What the client knows about the active node, and when that calls for verifying its locks.

use crate::Address;
use crate::connection::Connection;
use fairlock_protocol::Role;

/// Something that the pool has learned.
#[derive(Clone, Copy)]
pub(crate) enum Observation<'a> {
    /// A node's hello has the role `active`.
    Hello(&'a Address),
    /// A redirect (`M`) names the node.
    Redirect(&'a Address),
    /// A failover notification (`N`) names the node.
    Announcement(&'a Address),
    /// The named node is out of reach, or has redirected to a node that the client may not use.
    Gone,
    /// The servers may have forgotten a grant or its options, although the same node may be active.
    Discontinuity,
}

/// A node that a redirect or a notification has named.
struct Named {
    address: Address,
    /// Whether a notification has named it, and not only a redirect.
    announced: bool,
}

#[derive(Default)]
pub(crate) struct ActiveNode {
    named: Option<Named>,
    /// The node last known to be active, from any source. Unlike `named`, this outlives its
    /// connections.
    last_seen: Option<Address>,
    failovers: u64,
    needs_verification: bool,
}

impl ActiveNode {
    /// Records an observation, and returns the active node if it is news to the application.
    pub(crate) fn observe<'a>(&mut self, observation: Observation<'a>) -> Option<&'a Address> {
        use Observation::{Announcement, Discontinuity, Gone, Hello, Redirect};
        let has_moved = match observation {
            Hello(node) | Redirect(node) | Announcement(node) => {
                let previous = self.last_seen.replace(node.clone());
                previous.is_some_and(|previous| previous != *node)
            }
            Gone | Discontinuity => false,
        };
        let is_failover = match observation {
            Hello(_) => has_moved,
            Announcement(node) => !(self.is_announced() && self.address() == Some(node)),
            // Redirects can loop, so they do not count.
            Redirect(_) | Gone | Discontinuity => false,
        };
        self.failovers += u64::from(is_failover);
        self.needs_verification |= has_moved || is_failover || matches!(observation, Discontinuity);
        match observation {
            Redirect(node) | Announcement(node) => {
                let is_new = self.address() != Some(node);
                self.named = Some(Named {
                    address: node.clone(),
                    announced: is_failover || (!is_new && self.is_announced()),
                });
                is_new.then_some(node)
            }
            Gone => {
                self.named = None;
                None
            }
            Hello(node) => has_moved.then_some(node),
            Discontinuity => None,
        }
    }

    /// Returns the active node, if a redirect or a notification has named one.
    pub(crate) fn address(&self) -> Option<&Address> {
        self.named.as_ref().map(|named| &named.address)
    }

    /// Returns whether a notification has named the active node.
    pub(crate) fn is_announced(&self) -> bool {
        self.named.as_ref().is_some_and(|named| named.announced)
    }

    /// Returns whether a connection leads to the active node, falling back on the role in its hello.
    pub(crate) fn is_reached_by(&self, connection: &Connection) -> bool {
        match self.address() {
            Some(address) => connection.leads_to(address),
            None => connection.role == Some(Role::Active),
        }
    }

    /// Returns a counter that increases when a node takes over.
    pub(crate) fn failovers(&self) -> u64 {
        self.failovers
    }

    /// Returns true once after grants may have been lost, as soon as the active node can be asked.
    pub(crate) fn take_needs_verification(&mut self, connections: &[Connection]) -> bool {
        let can_ask = |c: &Connection| c.is_up() && self.address().is_none_or(|a| c.leads_to(a));
        let is_due = self.needs_verification && connections.iter().any(can_ask);
        self.needs_verification &= !is_due;
        is_due
    }
}
