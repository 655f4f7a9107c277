//! Reads the table as the records that merge it into another (Clustering 13).

use super::{GrantId, LockTable, MergePosition, RequestState, SnapshotPosition};
use crate::locks::collections::{DedupSlot, RequestSlot, Slot};
use crate::record::{Record, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, Millis};

impl LockTable {
    /// Returns the records that merge this table into another, from `start` on, with their
    /// positions. There are three parts: the requests, the deduplication entries and the
    /// tombstones.
    ///
    /// A slot that is vacant or has nothing to merge yields `None` instead of being skipped, so
    /// that the caller can bound its work by counting items.
    pub(crate) fn merge_records(
        &self,
        now: Time,
        start: &MergePosition,
    ) -> impl Iterator<Item = (MergePosition, Option<Record>)> {
        // A part that precedes `start` has no first slot.
        let first_request = match start {
            MergePosition::Request(slot) => Some(slot.number()),
            MergePosition::Dedup(_) | MergePosition::Tombstone(_) => None,
        };
        let first_entry = match start {
            MergePosition::Request(_) => Some(DedupSlot::new(0)),
            MergePosition::Dedup(slot) => Some(*slot),
            MergePosition::Tombstone(_) => None,
        };
        let first_tombstone = match start {
            MergePosition::Request(_) | MergePosition::Dedup(_) => &SnapshotPosition::START,
            MergePosition::Tombstone(position) => position,
        };

        let requests = first_request
            .into_iter()
            .flat_map(|first| first..self.requests.end())
            .map(RequestSlot::new)
            .map(move |slot| (MergePosition::Request(slot), self.slot_record(now, slot)));

        let entries = first_entry
            .into_iter()
            .flat_map(|first| self.dedup.slots_from(first))
            .map(move |(slot, entry)| {
                let record = entry.map(|entry| self.dedup_record(now, entry));
                (MergePosition::Dedup(slot), record)
            });

        let tombstones = self.tombstones.records_from(first_tombstone).map(|record| {
            let position = self
                .position_of(&record)
                .expect("tombstones have positions");
            (MergePosition::Tombstone(position), Some(record))
        });

        requests.chain(entries).chain(tombstones)
    }

    /// Returns the record that merges the holder or waiter in `slot`, if there is one to merge.
    fn slot_record(&self, now: Time, slot: RequestSlot) -> Option<Record> {
        match self.requests.get(slot)?.token() {
            Some(token) => self.grant_merge_record(now, GrantId { token, slot }),
            None => self.attempt_record(slot),
        }
    }

    /// Returns the record that merges a grant into another table, unless the grant has expired.
    pub(crate) fn grant_merge_record(&self, now: Time, grant: GrantId) -> Option<Record> {
        let request = &self.requests[grant.slot];
        let deadline = self.deadline_without_restart(grant.slot);
        let unexpired = deadline.max(self.min_hold_end(grant.slot)) > now;

        // A retained grant is sent even if it is overdue. It gets no tombstone until it leaves the
        // table, so the other node could not learn of its release otherwise.
        (unexpired || request.retained.is_some()).then(|| self.grant_record(now, grant))
    }

    /// Returns the record that makes a waiter's earlier attempts stale in another table, if it
    /// still waits and has been retried.
    pub(crate) fn waiter_merge_record(&self, key: &Key, waiter: WaiterId) -> Option<Record> {
        let lock = self.find_lock(key.as_ref())?;
        let slot = self.find_by_state(lock, RequestState::Waiting(waiter))?;
        self.attempt_record(slot)
    }

    /// Returns the record that makes a waiter's earlier attempts stale, if it has any.
    fn attempt_record(&self, slot: RequestSlot) -> Option<Record> {
        let attempt = self.requests[slot].attempt;
        if attempt == 0 {
            return None;
        }

        Some(Record::DedupInserted {
            request: self.request_id(slot)?,
            user: self.owner(slot).user,
            attempt,
            age: Millis(0),
        })
    }
}
