//! Counts the *long* grants, which outlast the pause after a restart. If the journal loses one,
//! the pause does not protect it (Durability 8).

use super::{GrantId, LockTable};
use crate::locks::collections::RequestSlot;
use fairlock_protocol::{Millis, Token};

/// The longest lease or `min_hold` of a grant that is not long. It is the clients' default lease.
pub const MAX_SHORT_LEASE: Millis = Millis(30_000);

#[derive(Clone, Copy, Default)]
pub(crate) struct LongGrants {
    pub(crate) held: usize,
    /// How often one has started, ended or changed its lease. A renewal for the same duration does
    /// not count, because a recovered lease starts again anyway.
    pub(crate) changes: u64,
    /// The grant that the latest record has started or lengthened, until the engine takes it.
    started: Option<Token>,
}

impl LockTable {
    pub(crate) fn long_grants(&self) -> LongGrants {
        self.long_grants
    }

    /// Returns the long grant that the latest record has started, or whose lease it has lengthened.
    pub(in crate::locks) fn take_long_start(&mut self) -> Option<Token> {
        self.long_grants.started.take()
    }

    /// Returns whether a grant still holds its key, and is long.
    #[inline]
    pub(crate) fn is_long_grant(&self, grant: GrantId) -> bool {
        self.long_grants.held > 0 && self.holds(grant) && self.is_long(grant.slot)
    }

    pub(super) fn is_long(&self, slot: RequestSlot) -> bool {
        let request = &self.requests[slot];
        let short_end = request.logged_since.after(MAX_SHORT_LEASE);
        request.token().is_some()
            && (request.lease > MAX_SHORT_LEASE || self.min_holds.end(slot) > Some(short_end))
    }

    pub(super) fn count_if_long(&mut self, slot: RequestSlot) {
        if self.is_long(slot) {
            self.long_grants.held += 1;
            self.long_grants.changes += 1;
            self.long_grants.started = self.requests[slot].token();
        }
    }

    /// Gives a grant a lease of another duration.
    pub(super) fn change_lease(&mut self, slot: RequestSlot, lease: Millis) {
        let previous = self.requests[slot].lease;
        self.uncount_if_long(slot);
        self.requests[slot].lease = lease;
        self.count_if_long(slot);

        // The previous lease, or the pause after a restart, covers this one if it is lost.
        if lease <= previous.max(MAX_SHORT_LEASE) {
            self.long_grants.started = None;
        }
    }

    pub(super) fn uncount_if_long(&mut self, slot: RequestSlot) {
        if self.is_long(slot) {
            self.long_grants.held -= 1;
            self.long_grants.changes += 1;
        }
    }
}
