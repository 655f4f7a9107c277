//! The engine's read access to the lock table: accessors for locks and requests by slot, searches
//! that return slots, and the table's clock, deduplication cache and memory use.

use super::clock::LogClock;
use super::dedup::DedupEntry;
use super::holders::HolderSet;
use super::tombstones::Tombstones;
use super::{GrantId, Lock, LockRequest, LockTable, Metadata, RequestState};
use crate::locks::collections::{Hash32, LockSlot, RequestSlot, Slab, Slot};
use crate::locks::memory::{HISTORY_ENTRY_BYTES, request_bytes};
use crate::locks::stats::HolderCounts;
use crate::locks::usage::{Usage, UsageByUser};
use crate::record::{Owner, Record, RequestId, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, KeyRef, Mode, Token};
use std::sync::Arc;

impl LockTable {
    pub(in crate::locks) fn metadata(&self) -> Metadata {
        self.metadata
    }

    pub(crate) fn clock(&self) -> Option<LogClock> {
        self.clock
    }

    /// Returns the time from which the durations in records are measured. That is the time of the
    /// log's clock, or `now` if the table has no such clock.
    pub(super) fn log_time(&self, now: Time) -> Time {
        self.clock.map_or(now, |clock| clock.time)
    }

    /// Converts a stored time to local time.
    pub(super) fn to_local(&self, time: Time) -> Time {
        self.clock.map_or(time, |clock| clock.to_local(time))
    }

    /// Returns whether the table has no seed, and has hashed nothing that a seed would invalidate.
    pub(in crate::locks) fn needs_seed(&self) -> bool {
        self.metadata.seed.is_none() && self.locks.len() == 0 && self.dedup.len() == 0
    }

    /// Returns the ID for a new waiter, unless the IDs are exhausted.
    pub(in crate::locks) fn next_waiter_id(&self) -> Option<WaiterId> {
        self.metadata.last_waiter.0.checked_add(1).map(WaiterId)
    }

    pub(in crate::locks) fn locks(&self) -> &Slab<LockSlot, Lock> {
        &self.locks
    }

    pub(in crate::locks) fn requests(&self) -> &Slab<RequestSlot, LockRequest> {
        &self.requests
    }

    pub(in crate::locks) fn request(&self, slot: RequestSlot) -> &LockRequest {
        &self.requests[slot]
    }

    pub(in crate::locks) fn key(&self, slot: RequestSlot) -> &Key {
        &self.locks[self.requests[slot].lock].key
    }

    /// Returns a request's key and its hash, for a record.
    #[inline(always)]
    pub(in crate::locks) fn hashed_key(&self, slot: RequestSlot) -> (Hash32, Key) {
        let lock = &self.locks[self.requests[slot].lock];
        (lock.hash, lock.key.clone())
    }

    pub(in crate::locks) fn owner(&self, slot: RequestSlot) -> &Arc<Owner> {
        self.owners.get(self.requests[slot].owner)
    }

    pub(in crate::locks) fn mode(&self, slot: RequestSlot) -> Mode {
        self.modes.get(slot)
    }

    /// Returns whether a request is an exclusive grant that a campaign made, and has not ended.
    pub(in crate::locks) fn is_leader(&self, slot: RequestSlot) -> bool {
        let request = &self.requests[slot];
        let is_held = request.token().is_some() && request.retained.is_none();
        request.campaign && is_held && self.mode(slot) == Mode::Exclusive
    }

    pub(in crate::locks) fn request_id(&self, slot: RequestSlot) -> Option<RequestId> {
        self.owner(slot).request_id(self.requests[slot].tag())
    }

    /// Returns the start of a request's wait, or the time of its grant.
    pub(in crate::locks) fn since(&self, slot: RequestSlot) -> Time {
        self.to_local(self.requests[slot].logged_since)
    }

    /// Returns the end of a waiter's wait, of a grant's lease, or of a retained grant's `min_hold`.
    /// A lease includes the effect of the last restart of all leases (Clustering 8).
    pub(in crate::locks) fn deadline(&self, slot: RequestSlot) -> Time {
        let request = &self.requests[slot];
        let mut deadline = request.logged_deadline;

        // A restart extends only leases, not waits or the rest of a `min_hold`.
        if let Some(time) = self.restarted_at
            && request.token().is_some()
            && request.retained.is_none()
        {
            deadline = deadline.max(time.after(request.lease));
        }

        self.to_local(deadline)
    }

    /// Like [`Self::deadline`], but ignores the last restart of all leases.
    pub(in crate::locks) fn deadline_without_restart(&self, slot: RequestSlot) -> Time {
        self.to_local(self.requests[slot].logged_deadline)
    }

    /// Returns the end of a holder's minimum hold time, which is in the past if it has none.
    pub(in crate::locks) fn min_hold_end(&self, slot: RequestSlot) -> Time {
        let end = self.min_holds.end(slot);
        end.map_or(Time::IMMEDIATELY, |end| self.to_local(end))
    }

    /// Returns the waiter that a record changes or removes, if any.
    pub(in crate::locks) fn waiter_changed_by(&self, record: &Record) -> Option<RequestSlot> {
        match record {
            Record::WaiterGranted { key, waiter, .. }
            | Record::WaiterRetried { key, waiter, .. }
            | Record::Dequeued { key, waiter } => {
                let lock = self.find_lock(key.as_ref())?;
                self.find_by_state(lock, RequestState::Waiting(*waiter))
            }
            _ => None,
        }
    }

    /// Returns the waiters of a lock whose IDs are at least `first`, in queue order.
    pub(super) fn waiters_from(
        &self,
        lock: LockSlot,
        first: WaiterId,
    ) -> impl Iterator<Item = (RequestSlot, WaiterId)> {
        let waiters = self.queues.of(lock).range(first..);
        waiters.map(|(&waiter, &slot)| (slot, waiter))
    }

    /// Returns the waiters of a lock in queue order.
    pub(in crate::locks) fn queue(
        &self,
        lock: LockSlot,
    ) -> impl ExactSizeIterator<Item = RequestSlot> + DoubleEndedIterator {
        self.queues.of(lock).values().copied()
    }

    pub(in crate::locks) fn holder_set(&self, lock: LockSlot) -> HolderSet<'_> {
        self.holder_indexes.of(lock, self.locks[lock].only_holder)
    }

    /// Returns the grant in an occupied slot, or `None` if the request is a waiter.
    pub(in crate::locks) fn grant_at(&self, slot: RequestSlot) -> Option<GrantId> {
        self.requests[slot]
            .token()
            .map(|token| GrantId { token, slot })
    }

    pub(in crate::locks) fn holder_counts(&self) -> HolderCounts {
        self.holder_counts
    }

    /// Returns the grants of a lock whose tokens exceed `after`, in token order.
    pub(in crate::locks) fn grants_of(
        &self,
        lock: LockSlot,
        after: Option<Token>,
    ) -> impl DoubleEndedIterator<Item = GrantId> {
        let holders = self.holder_set(lock).iter(after, self.holder_attributes());
        holders.filter_map(|slot| self.grant_at(slot))
    }

    /// Returns the grant of a lock with the highest token below `before`, or with the highest token
    /// of all if `before` is `None`.
    pub(in crate::locks) fn grant_before(
        &self,
        lock: LockSlot,
        before: Option<Token>,
    ) -> Option<GrantId> {
        let holders = self.holder_set(lock);
        self.grant_at(holders.last_before(before, self.holder_attributes())?)
    }

    /// Returns whether a request is neither retained nor outranked. Grants of those two kinds still
    /// hold their key, but their tokens are stale. A waiter is always valid.
    pub(in crate::locks) fn is_valid(&self, slot: RequestSlot) -> bool {
        self.requests[slot].retained.is_none() && !self.is_outranked(slot)
    }

    pub(super) fn is_outranked(&self, slot: RequestSlot) -> bool {
        self.outranked.contains(slot.index())
    }

    /// Returns whether a grant was evicted, unless a conflict could also have outranked it.
    pub(in crate::locks) fn is_evicted(&self, slot: RequestSlot) -> bool {
        self.is_outranked(slot) && !self.conflicted.contains(self.requests[slot].lock.index())
    }

    /// Returns when a grant leaves the table at the latest, unless it is renewed.
    pub(in crate::locks) fn latest_end(&self, slot: RequestSlot) -> Time {
        self.deadline(slot).max(self.min_hold_end(slot))
    }

    /// Returns whether `token` is an outranked grant of `key` that is neither released nor expired.
    pub(crate) fn holds_outranked(&self, key: KeyRef<'_>, token: Token) -> bool {
        // Every release asks, and usually no grant is outranked.
        if self.outranked.first_from(0).is_none() {
            return false;
        }

        self.grant_id(key, token).is_some_and(|grant| {
            self.is_outranked(grant.slot) && self.requests[grant.slot].retained.is_none()
        })
    }

    /// Returns whether a new holder with `mode` is compatible with the holders of a lock.
    pub(in crate::locks) fn admits(&self, lock: LockSlot, mode: Mode) -> bool {
        self.holder_set(lock).admits(mode, self.holder_attributes())
    }

    /// Returns whether a merge has left a request holding its key beside incompatible holders.
    pub(in crate::locks) fn is_contested(&self, slot: RequestSlot) -> bool {
        let request = &self.requests[slot];
        let holders = self.holder_set(request.lock);
        request.token().is_some() && holders.is_contested(self.mode(slot))
    }

    /// Returns the mode of the last waiter of a lock, or else of its last holder.
    pub(in crate::locks) fn latest_mode(&self, lock: LockSlot) -> Mode {
        if let Some(waiter) = self.queue(lock).next_back() {
            return self.mode(waiter);
        }

        let holder = self.grants_of(lock, None).next_back();
        self.mode(holder.expect("idle locks are removed").slot)
    }

    /// Returns the first waiter of a lock, if it is compatible with the holders. The lock may have
    /// been removed, and then has no waiter.
    pub(in crate::locks) fn grantable_waiter(&self, lock: LockSlot) -> Option<RequestSlot> {
        let slot = self.queue(lock).next()?;
        let is_paused = self.grant_pause_end.is_some();
        (!is_paused && self.admits(lock, self.mode(slot))).then_some(slot)
    }

    /// Returns a waiter's position, starting at 1, unless it is far from both ends of its queue.
    pub(in crate::locks) fn position(&self, slot: RequestSlot) -> Option<u32> {
        let request = &self.requests[slot];
        self.queues.position(request.lock, request.waiter_id()?)
    }

    pub(in crate::locks) fn find_lock(&self, key: KeyRef<'_>) -> Option<LockSlot> {
        self.find_hashed(self.hash(key), &key.bytes())
    }

    /// Like [`Self::find_lock`], for a caller that already has the key's hash.
    #[inline]
    pub(in crate::locks) fn find_hashed(&self, hash: Hash32, key: &[u8]) -> Option<LockSlot> {
        self.locks_by_key
            .find(hash, |lock| self.locks[lock].key.bytes() == key)
    }

    pub(in crate::locks) fn hash(&self, key: KeyRef<'_>) -> Hash32 {
        self.hasher().key(key)
    }

    /// Returns the hash of a record's key, or the default if it has none.
    pub(in crate::locks) fn hash_for(&self, record: &Record) -> Hash32 {
        record
            .key()
            .map_or_else(Hash32::default, |key| self.hash(key.as_ref()))
    }

    /// Finds the holder or waiter that an earlier attempt of a request created.
    pub(in crate::locks) fn find_request(
        &self,
        lock: LockSlot,
        id: RequestId,
    ) -> Option<RequestSlot> {
        if let Some(holder) = self
            .holder_set(lock)
            .find_request(id, self.holder_attributes())
        {
            return Some(holder);
        }

        let hash = self.hasher().local((lock, id));
        self.waiters_by_request.find(hash, |slot| {
            self.requests[slot].lock == lock && self.request_id(slot) == Some(id)
        })
    }

    /// Finds a holder by its token, or a waiter by its ID.
    #[inline(always)]
    pub(super) fn find_by_state(&self, lock: LockSlot, state: RequestState) -> Option<RequestSlot> {
        match state {
            RequestState::Holding(token) => self
                .holder_set(lock)
                .find_token(token, self.holder_attributes()),
            RequestState::Waiting(id) => self.queues.of(lock).get(&id).copied(),
        }
    }

    pub(in crate::locks) fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    pub(in crate::locks) fn dedup_len(&self) -> usize {
        self.dedup.len()
    }

    /// Returns the deduplication entry to evict, if there are more than `capacity`.
    pub(in crate::locks) fn excess_dedup_entry(&self, capacity: usize) -> Option<RequestId> {
        self.dedup.excess(capacity)
    }

    /// Returns the bytes that count towards `max_memory`.
    pub(in crate::locks) fn memory_used(&self) -> u64 {
        let history = self.dedup.len() + self.tombstones.stale_len();
        self.usage.total().bytes + history as u64 * HISTORY_ENTRY_BYTES
    }

    /// Returns the usage of the holders and waiters. Deduplication entries and stale releases do
    /// not count towards a user's limit, because eviction bounds them instead.
    pub(crate) fn usage(&self) -> &UsageByUser {
        &self.usage
    }

    /// Returns what a request adds to the usage of its user.
    pub(super) fn usage_of(&self, slot: RequestSlot) -> Usage {
        self.requests[slot].state().usage(self.charge(slot))
    }

    /// Returns the bytes that a request counts towards `max_memory`.
    pub(super) fn charge(&self, slot: RequestSlot) -> u64 {
        request_bytes(self.key(slot), self.mode(slot), self.values.get(&slot))
    }

    /// Returns the oldest deduplication entry, with its time converted to local time.
    pub(in crate::locks) fn oldest_dedup_entry(&self) -> Option<DedupEntry> {
        let mut entry = self.dedup.oldest()?;
        entry.inserted = self.to_local(entry.inserted);
        Some(entry)
    }

    /// Returns the attempt that the deduplication cache has for a request. That is the latest
    /// attempt of a finished request, or the latest one that a merged table knew of.
    pub(in crate::locks) fn dedup_attempt(&self, id: RequestId) -> Option<u32> {
        self.dedup.get(self.hasher(), id).map(|entry| entry.attempt)
    }
}
