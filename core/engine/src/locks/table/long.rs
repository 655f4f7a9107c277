//! Counts the *long* grants, which outlast the pause after a restart. If the journal loses one,
//! the pause does not protect it (Durability 8).

use super::LockTable;
use crate::locks::collections::RequestSlot;
use fairlock_protocol::Millis;

/// The longest lease or `min_hold` of a grant that is not long. It is the clients' default lease.
pub const MAX_SHORT_LEASE: Millis = Millis(30_000);

#[derive(Clone, Copy, Default)]
pub(crate) struct LongGrants {
    pub(crate) held: usize,
    /// How often one has started, ended or changed its lease. A renewal for the same duration does
    /// not count, because a recovered lease starts again anyway.
    pub(crate) changes: u64,
}

impl LockTable {
    pub(crate) fn long_grants(&self) -> LongGrants {
        self.long_grants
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
        }
    }

    pub(super) fn uncount_if_long(&mut self, slot: RequestSlot) {
        if self.is_long(slot) {
            self.long_grants.held -= 1;
            self.long_grants.changes += 1;
        }
    }
}
