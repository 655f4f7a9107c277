//! What the engine does for long grants, which no pause after a restart protects (Durability 8).

use super::collections::{RequestSlot, Slot};
use super::table::LockRequest;
use super::{Engine, MAX_SHORT_LEASE};
use crate::record::Record;
use crate::time::Time;
use fairlock_protocol::{KeyRef, Millis, Token};

/// The capacity that the list of started grants keeps once it is drained.
const RETAINED_STARTS: usize = 1024;

impl Engine {
    /// Notes the long grant that the latest record has started or lengthened, if there is one.
    #[inline(always)]
    pub(super) fn note_long_start(&mut self) {
        if let Some(token) = self.table.take_long_start() {
            self.long_starts.push(token);
        }
    }

    /// Returns a long grant that has started, or whose lease has been lengthened. Drain these after
    /// every change.
    pub fn poll_long_start(&mut self) -> Option<Token> {
        let token = self.long_starts.pop()?;
        if self.long_starts.is_empty() {
            self.long_starts.shrink_to(RETAINED_STARTS);
        }
        Some(token)
    }

    /// Returns the duration of the current lease, if `token` is a valid grant of `key`.
    pub(crate) fn lease_of(&self, key: KeyRef<'_>, token: Token) -> Option<Millis> {
        let grant = self.valid_grant(key, token)?;
        Some(self.table.request(grant.slot).lease)
    }

    /// Reduces the duration of each long lease to what is left of it, so that the next start does
    /// not begin the whole lease again (Durability 3). No deadline moves.
    ///
    /// Visits `limit` slots of the table, from `start` on. Returns where to continue, or `None` at
    /// the end of the table.
    pub(crate) fn record_remaining_leases(
        &mut self,
        now: Time,
        start: u32,
        limit: u32,
    ) -> Option<u32> {
        if !self.is_active() || self.table.long_grants().held == 0 {
            return None;
        }

        let slots = self.table.requests().end();
        let end = start.saturating_add(limit).min(slots);
        for slot in (start..end).map(RequestSlot::new) {
            self.record_remaining_lease(now, slot);
        }
        (end < slots).then_some(end)
    }

    fn record_remaining_lease(&mut self, now: Time, slot: RequestSlot) {
        let request = self.table.requests().get(slot);
        let Some(token) = request.and_then(LockRequest::token) else {
            return;
        };

        // A holder gets at least as long to reconnect as one with the default lease.
        let remaining = self.table.deadline(slot).since(now);
        let lease = remaining.max(MAX_SHORT_LEASE);

        let request = self.table.request(slot);
        if request.retained.is_none() && lease < request.lease {
            let record = Record::Renewed {
                key: self.table.key(slot).clone(),
                token,
                lease,
                remaining,
            };
            self.commit(now, record);
        }
    }
}
