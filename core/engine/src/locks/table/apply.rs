//! Applying records, which is how the table changes.
//!
//! A record can come from a peer or a file, so it is checked before it changes anything.

use super::clock::LogClock;
use super::dedup::DedupEntry;
use super::holders::OnlyHolder;
use super::long::MAX_SHORT_LEASE;
use super::owners::Owners;
use super::{
    Lock, LockRequest, LockTable, Metadata, RequestState, SeededHasher, SnapshotPosition,
    holder_attributes,
};
use crate::locks::collections::{Hash32, LockSlot, RequestSlot, Slab, Slot};
use crate::locks::memory::request_bytes;
use crate::locks::tokens::MAX_TERM;
use crate::record::RecordError::{self, Inconsistent};
use crate::record::{EndReason, Grant, Owner, QueuedRequest, Record, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, Millis, Mode, Token, Value};
use std::sync::Arc;

impl LockTable {
    /// Applies a record, and returns the slot of the request that it added, if any. A rejected
    /// record leaves the table unchanged.
    ///
    /// In Raft mode, `arrived` is the local time at which the record reached this node. Otherwise
    /// it is the local time of the record's creation, which a standby or a recovery estimates.
    pub(in crate::locks) fn apply(
        &mut self,
        arrived: Time,
        record: Record,
    ) -> Result<Option<RequestSlot>, RecordError> {
        self.apply_hashed(arrived, self.hash_for(&record), record)
    }

    /// Like [`Self::apply`], for a caller that already has the hash of the record's key.
    pub(in crate::locks) fn apply_hashed(
        &mut self,
        arrived: Time,
        hash: Hash32,
        record: Record,
    ) -> Result<Option<RequestSlot>, RecordError> {
        debug_assert_eq!(hash, self.hash_for(&record));

        // In Raft mode, times are stored on the log's time line, so that they do not depend on when
        // the record arrives. In other modes, `now` equals `arrived`.
        let now = self.log_time(arrived);

        match record {
            Record::Elapsed { micros } => {
                let clock = self.clock.get_or_insert(LogClock::starting_at(arrived));
                clock.advance(arrived, micros);
            }
            Record::Seeded { seed } => {
                self.merge_metadata(Metadata {
                    seed: Some(seed),
                    ..self.metadata
                })?;
            }
            Record::TermStarted { term } => {
                self.merge_metadata(Metadata {
                    term,
                    ..self.metadata
                })?;
            }
            Record::LeasesRestarted { age } => self.restart_all_leases(before(now, age)),
            Record::GrantsPaused { remaining } => {
                self.grant_pause_end = (remaining > Millis(0)).then(|| now.after(remaining));
            }
            Record::Granted(grant) => return self.add_grant(now, hash, grant).map(Some),
            Record::Enqueued(waiter) => return self.add_waiter(now, hash, waiter).map(Some),
            Record::WaiterGranted { key, waiter, token } => {
                self.grant_waiter(now, hash, &key, waiter, token)?;
            }
            Record::Renewed {
                key,
                token,
                lease,
                remaining,
            } => {
                let slot = self.resolve(hash, &key, RequestState::Holding(token))?;
                if lease != self.requests[slot].lease {
                    self.change_lease(slot, lease);
                }
                self.set_lease(slot, lease, now.after(remaining));
            }
            Record::Released { key, token } => {
                self.remove(hash, &key, RequestState::Holding(token))?;
                self.tombstones.insert_run(token, token);
            }
            Record::Retained { key, token, reason } => {
                let slot = self.resolve(hash, &key, RequestState::Holding(token))?;
                self.retain(slot, reason);
            }
            Record::Outranked { key, token } => {
                let slot = self.resolve(hash, &key, RequestState::Holding(token))?;
                self.outrank(slot);
            }
            Record::TokensReleased { first, last } => {
                ensure(first <= last)?;
                self.tombstones.insert_run(first, last);
            }
            Record::ReleaseRemembered { token, release } => {
                self.tombstones.insert_stale(token, release);
            }
            Record::ReleaseForgotten { token, release } => {
                let existed = self.tombstones.remove_stale(token, release);
                ensure(existed)?;
            }
            Record::Expired { key, token } => {
                self.remove(hash, &key, RequestState::Holding(token))?;
            }
            Record::Dequeued { key, waiter } => {
                self.remove(hash, &key, RequestState::Waiting(waiter))?;
            }
            Record::GrantRetried {
                key,
                token,
                owner,
                attempt,
            } => {
                let slot = self.resolve(hash, &key, RequestState::Holding(token))?;
                self.retry(slot, owner, attempt)?;
            }
            Record::WaiterRetried {
                key,
                waiter,
                owner,
                attempt,
                lease,
            } => {
                let slot = self.resolve(hash, &key, RequestState::Waiting(waiter))?;
                self.retry(slot, owner, attempt)?;
                self.requests[slot].lease = lease;
            }
            Record::DedupInserted {
                request,
                user,
                attempt,
                age,
            } => {
                let entry = DedupEntry {
                    request,
                    user,
                    attempt,
                    inserted: before(now, age),
                };
                self.dedup.insert(self.hasher(), entry);
            }
            Record::DedupRemoved { request } => {
                self.dedup
                    .remove(self.hasher(), request)
                    .ok_or(Inconsistent)?;
            }
        }

        Ok(None)
    }

    /// Applies a record to a table that has loaded only the part of a snapshot before `loaded`.
    /// Effects at or after `loaded` are skipped, because the later chunks will contain them.
    pub(in crate::locks) fn apply_before(
        &mut self,
        arrived: Time,
        record: Record,
        loaded: &SnapshotPosition,
    ) -> Result<(), RecordError> {
        if *loaded == SnapshotPosition::End {
            self.apply(arrived, record)?;
            return Ok(());
        }

        let position = self.position_of(&record);
        if position.is_some_and(|position| position >= *loaded) {
            return Ok(());
        }

        // Two records remove a request and also create something at a later position: `Released` a
        // tombstone, and `WaiterGranted` a holder. If that position is not loaded yet, only the
        // removal is applied, because a later chunk will bring the rest.
        let hash = self.hash_for(&record);
        match record {
            Record::Released { key, token } if SnapshotPosition::Released(token) >= *loaded => {
                self.remove(hash, &key, RequestState::Holding(token))
            }
            Record::WaiterGranted { key, waiter, token }
                if self.request_position(&key, RequestState::Holding(token)) >= *loaded =>
            {
                self.remove(hash, &key, RequestState::Waiting(waiter))
            }
            record => {
                self.apply_hashed(arrived, hash, record)?;
                Ok(())
            }
        }
    }

    /// Adopts the seed of `other`, and keeps the higher value of each other field. Fails if the
    /// seeds conflict or the term is out of range.
    pub(in crate::locks) fn merge_metadata(&mut self, other: Metadata) -> Result<(), RecordError> {
        if other.term > MAX_TERM {
            return Err(RecordError::Malformed);
        }
        // The indexes and the order of a snapshot depend on the seed, so it cannot change once it
        // is set or in use.
        ensure(other.seed == self.metadata.seed || self.needs_seed())?;

        self.cluster_id = other.seed.map(|seed| SeededHasher(seed).cluster_id());
        let own = &mut self.metadata;
        own.seed = other.seed;
        own.term = own.term.max(other.term);
        own.highest_token = own.highest_token.max(other.highest_token);
        own.last_waiter = own.last_waiter.max(other.last_waiter);

        Ok(())
    }

    fn add_grant(
        &mut self,
        now: Time,
        hash: Hash32,
        grant: Grant,
    ) -> Result<RequestSlot, RecordError> {
        let state = RequestState::Holding(grant.token);
        let lock = self.find_or_add_lock(hash, grant.key);
        ensure(self.find_by_state(lock, state).is_none())?;

        let since = before(now, grant.age);
        let deadline = now.after(grant.remaining);
        let mut request = LockRequest::new(state, grant.tag, grant.lease, since, deadline);
        request.retained = grant.retained;
        request.campaign = grant.campaign;

        let slot = self.add_request(lock, grant.owner, grant.mode, grant.value, request);
        self.min_holds.add_holder(now, slot, grant.min_hold);
        self.count_if_long(slot);
        if grant.outranked {
            self.outranked.insert(slot.index());
        }
        if self.holder_set(lock).is_contested(grant.mode) {
            self.conflicted.insert(lock.index());
        }

        Ok(slot)
    }

    fn add_waiter(
        &mut self,
        now: Time,
        hash: Hash32,
        waiter: QueuedRequest,
    ) -> Result<RequestSlot, RecordError> {
        let lock = self.find_or_add_lock(hash, waiter.key);
        let last_waiter = self.queues.of(lock).keys().next_back();
        ensure(last_waiter.is_none_or(|&last| last < waiter.id))?;
        if let Some(id) = waiter.owner.request_id(waiter.tag) {
            ensure(self.find_request(lock, id).is_none())?;
        }

        let state = RequestState::Waiting(waiter.id);
        let since = before(now, waiter.age);
        let deadline = waiter.remaining.map_or(Time::NEVER, |wait| now.after(wait));
        let mut request = LockRequest::new(state, waiter.tag, waiter.lease, since, deadline);
        request.campaign = waiter.campaign;

        let slot = self.add_request(lock, waiter.owner, waiter.mode, waiter.value, request);
        self.min_holds.add_waiter(slot, waiter.min_hold);

        Ok(slot)
    }

    /// Turns the first waiter of a key into a holder.
    fn grant_waiter(
        &mut self,
        now: Time,
        hash: Hash32,
        key: &Key,
        waiter: WaiterId,
        token: Token,
    ) -> Result<(), RecordError> {
        let state = RequestState::Holding(token);
        let lock = self.find_hashed(hash, key.bytes()).ok_or(Inconsistent)?;
        let slot = self.grantable_waiter(lock).ok_or(Inconsistent)?;
        ensure(self.requests[slot].waiter_id() == Some(waiter))?;
        ensure(self.find_by_state(lock, state).is_none())?;

        // The charge for memory does not change.
        let user = self.owner(slot).user;
        self.usage.add(user, state.usage(0));
        self.usage
            .remove(user, RequestState::Waiting(waiter).usage(0));

        self.unlink(slot);
        let request = &mut self.requests[slot];
        request.set_state(state);
        request.logged_since = now;
        let lease = request.lease;
        self.set_lease(slot, lease, now.after(lease));
        self.min_holds.start(now, slot);
        self.count_if_long(slot);
        self.link(slot);

        Ok(())
    }

    fn outrank(&mut self, slot: RequestSlot) {
        self.outranked.insert(slot.index());

        // The quick check in `add_grant` can miss a conflict between permits.
        let lock = self.requests[slot].lock;
        if !self.holder_set(lock).are_compatible() {
            self.conflicted.insert(lock.index());
        }
    }

    /// Ends a grant, but keeps its key held for the rest of its `min_hold`.
    fn retain(&mut self, slot: RequestSlot, reason: EndReason) {
        // A released grant loses the tag under which it is indexed, so it is unlinked meanwhile.
        self.unlink(slot);
        let until = self.min_holds.end(slot).unwrap_or(Time::IMMEDIATELY);
        self.requests[slot].retain(reason, until);
        self.long_grants.changes += u64::from(self.is_long(slot));
        self.link(slot);
    }

    fn find_or_add_lock(&mut self, hash: Hash32, key: Key) -> LockSlot {
        if let Some(lock) = self.find_hashed(hash, key.bytes()) {
            return lock;
        }

        let lock = self.locks.insert(Lock {
            key,
            hash,
            only_holder: OnlyHolder::default(),
        });
        self.locks_by_key.insert(lock, |lock| self.locks[lock].hash);
        lock
    }

    /// Stores a request, charges its user for it, and links it to its lock.
    fn add_request(
        &mut self,
        lock: LockSlot,
        owner: Arc<Owner>,
        mode: Mode,
        value: Option<Value>,
        mut request: LockRequest,
    ) -> RequestSlot {
        let charge = request_bytes(&self.locks[lock].key, mode, value.as_ref());
        self.usage.add(owner.user, request.state().usage(charge));

        request.lock = lock;
        request.owner = self.owners.intern(owner);
        let slot = self.requests.insert(request);
        self.modes.insert(slot, mode);
        if let Some(value) = value {
            self.values.insert(slot, value);
        }

        self.link(slot);
        slot
    }

    /// Removes a request, and its key if that leaves it idle (Limits 4).
    fn remove(&mut self, hash: Hash32, key: &Key, state: RequestState) -> Result<(), RecordError> {
        let lock = self.find_hashed(hash, key.bytes()).ok_or(Inconsistent)?;
        let slot = self.find_by_state(lock, state).ok_or(Inconsistent)?;

        self.unlink(slot);
        self.uncount_if_long(slot);
        self.min_holds.remove(slot);
        self.outranked.remove(slot.index());
        let request = self.requests.remove(slot);
        let value = self.values.remove(&slot);
        let mode = self.modes.remove(slot);

        let user = self.owners.get(request.owner).user;
        let charge = request_bytes(key, mode, value.as_ref());
        self.usage.remove(user, state.usage(charge));
        self.owners.release(request.owner);

        if self.holder_set(lock).is_empty() {
            self.conflicted.remove(lock.index());
            if self.queues.of(lock).is_empty() {
                self.locks_by_key.remove(lock, |lock| self.locks[lock].hash);
                self.locks.remove(lock);
            }
        }

        Ok(())
    }

    /// Transfers a request to the owner of a new attempt, which must be from the same client.
    fn retry(
        &mut self,
        slot: RequestSlot,
        owner: Arc<Owner>,
        attempt: u32,
    ) -> Result<(), RecordError> {
        ensure(self.request_id(slot).is_some() && self.owner(slot).client == owner.client)?;

        let usage = self.usage_of(slot);
        self.usage.remove(self.owner(slot).user, usage);
        self.usage.add(owner.user, usage);

        let owner = self.owners.intern(owner);
        let request = &mut self.requests[slot];
        request.attempt = attempt;
        let previous = std::mem::replace(&mut request.owner, owner);
        self.owners.release(previous);

        Ok(())
    }

    fn set_lease(&mut self, slot: RequestSlot, lease: Millis, deadline: Time) {
        let request = &mut self.requests[slot];
        request.lease = lease;
        request.logged_deadline = deadline;
    }

    /// Prepares a stopped node's table for a new Raft log: the log's clock catches up with `now`,
    /// and the next term will exceed `term`.
    ///
    /// # Errors
    /// The term is out of range.
    pub fn resume(&mut self, now: Time, term: u32) -> Result<(), RecordError> {
        let last = self.clock.map_or(now, |clock| clock.arrived);
        let micros = now.0.saturating_sub(last.0);
        self.apply(now, Record::Elapsed { micros })?;
        self.apply(now, Record::TermStarted { term })?;
        Ok(())
    }

    /// Pauses the grants of a [resumed](Self::resume) table that may lack some, until those have
    /// expired (Durability 9).
    pub fn pause_for_lost_grants(&mut self, now: Time) {
        let remaining = MAX_SHORT_LEASE;
        self.apply(now, Record::GrantsPaused { remaining })
            .expect("a pause applies to any table");
    }

    /// Makes every lease start again at `time`, unless there has been a later restart.
    pub(crate) fn restart_all_leases(&mut self, time: Time) {
        self.restarted_at = self.restarted_at.max(Some(time));
    }

    /// Adds a request to the holders or the queue of its lock, according to its state. Also updates
    /// the counts of holders, and the highest token or waiter ID in the metadata.
    fn link(&mut self, slot: RequestSlot) {
        let request = &self.requests[slot];
        let lock = request.lock;
        match request.state() {
            RequestState::Holding(token) => {
                self.metadata.highest_token = self.metadata.highest_token.max(Some(token));
                if self.holder_set(lock).is_empty() {
                    self.held += 1;
                }

                let only = &mut self.locks[lock].only_holder;
                let attributes_of = holder_attributes(&self.requests, &self.owners, &self.modes);
                self.holder_indexes.insert(lock, only, slot, attributes_of);
                *self.holder_counts.of(self.modes.get(slot)) += 1;
            }
            RequestState::Waiting(waiter) => {
                self.metadata.last_waiter = self.metadata.last_waiter.max(waiter);
                self.queues.insert(lock, waiter, slot);
                if self.request_id(slot).is_some() {
                    let hashes = waiter_hashes(self.hasher(), &self.requests, &self.owners);
                    self.waiters_by_request.insert(slot, hashes);
                }
            }
        }
    }

    /// Removes a request from the holders or the queue of its lock. The request's state and tag
    /// must not have changed since [`Self::link`], because the indexes find it by those.
    fn unlink(&mut self, slot: RequestSlot) {
        let request = &self.requests[slot];
        let lock = request.lock;
        match request.state() {
            RequestState::Holding(_) => {
                let only = &mut self.locks[lock].only_holder;
                let attributes_of = holder_attributes(&self.requests, &self.owners, &self.modes);
                self.holder_indexes.remove(lock, only, slot, attributes_of);
                *self.holder_counts.of(self.modes.get(slot)) -= 1;
                if self.holder_set(lock).is_empty() {
                    self.held -= 1;
                }
            }
            RequestState::Waiting(waiter) => {
                self.queues.remove(lock, waiter);
                if self.request_id(slot).is_some() {
                    let hashes = waiter_hashes(self.hasher(), &self.requests, &self.owners);
                    self.waiters_by_request.remove(slot, hashes);
                }
            }
        }
    }

    /// Finds the request that a record refers to.
    fn resolve(
        &self,
        hash: Hash32,
        key: &Key,
        state: RequestState,
    ) -> Result<RequestSlot, RecordError> {
        let lock = self.find_hashed(hash, key.bytes()).ok_or(Inconsistent)?;
        self.find_by_state(lock, state).ok_or(Inconsistent)
    }
}

/// Returns the hash function of `waiters_by_request`.
fn waiter_hashes(
    hasher: SeededHasher,
    requests: &Slab<RequestSlot, LockRequest>,
    owners: &Owners,
) -> impl Fn(RequestSlot) -> Hash32 {
    move |slot| {
        let request = &requests[slot];
        let id = owners.get(request.owner).request_id(request.tag());
        hasher.local((request.lock, id.expect("the waiter has a request ID")))
    }
}

/// Rejects a record that is not consistent with the table.
fn ensure(consistent: bool) -> Result<(), RecordError> {
    if consistent {
        Ok(())
    } else {
        Err(Inconsistent)
    }
}

/// Returns the time that is `age` before `now`.
fn before(now: Time, age: Millis) -> Time {
    Time(now.0.saturating_sub(age.micros()))
}
