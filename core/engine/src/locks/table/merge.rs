//! Reads the table as the records that merge it into another (Clustering 13).

use super::{GrantId, LockTable, MergePosition, RequestState, SnapshotPosition};
use crate::locks::collections::{DedupSlot, RequestSlot, Slot};
use crate::record::{Record, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, Millis};

impl LockTable {
    /// Returns the records that merge this table into another, from `start` on, with their
    /// positions. Every slot has an item, so that the caller can bound its work.
    pub(crate) fn merge_records(
        &self,
        now: Time,
        start: &MergePosition,
    ) -> impl Iterator<Item = (MergePosition, Option<Record>)> {
        // The parts that precede `start` begin beyond their last slot, so they are empty.
        let (first_request, first_entry, tombstone) = match start {
            MergePosition::Request(slot) => (slot.number(), 0, &SnapshotPosition::START),
            MergePosition::Dedup(slot) => (u32::MAX, slot.number(), &SnapshotPosition::START),
            MergePosition::Tombstone(position) => (u32::MAX, u32::MAX, position),
        };
        let slots = (first_request..self.requests.end()).map(RequestSlot::new);
        let requests = slots.map(move |slot| {
            let record = self
                .requests
                .get(slot)
                .and_then(|request| match request.token() {
                    Some(token) => self.merge_record(now, GrantId { token, slot }),
                    None => self.attempt_record(slot),
                });
            (MergePosition::Request(slot), record)
        });
        let finished =
            self.dedup
                .slots_from(DedupSlot::new(first_entry))
                .map(move |(slot, entry)| {
                    let record = entry.map(|entry| self.dedup_record(now, entry));
                    (MergePosition::Dedup(slot), record)
                });
        let tombstones = self.tombstones.records_from(tombstone).map(|record| {
            let position = self
                .position_of(&record)
                .expect("tombstones have positions");
            (MergePosition::Tombstone(position), Some(record))
        });
        requests.chain(finished).chain(tombstones)
    }

    /// Returns the record that merges a grant into another table, unless the grant has expired.
    pub(crate) fn merge_record(&self, now: Time, grant: GrantId) -> Option<Record> {
        let request = &self.requests[grant.slot];
        let deadline = self.deadline_without_restart(grant.slot);
        let unexpired = deadline.max(self.min_hold_end(grant.slot)) > now;
        // A retained grant has no tombstone yet.
        (unexpired || request.retained.is_some()).then(|| self.grant_record(now, grant))
    }

    /// Returns the record that makes a waiter's earlier attempts stale in another table, if it still
    /// waits and has been retried.
    pub(crate) fn merge_attempt(&self, key: &Key, waiter: WaiterId) -> Option<Record> {
        let lock = self.find_lock(key.as_ref())?;
        self.attempt_record(self.find_by_state(lock, RequestState::Waiting(waiter))?)
    }

    fn attempt_record(&self, slot: RequestSlot) -> Option<Record> {
        let attempt = self.requests[slot].attempt;
        Some(Record::DedupInserted {
            request: self.request_id(slot).filter(|_| attempt > 0)?,
            user: self.owner(slot).user,
            attempt,
            age: Millis(0),
        })
    }
}
