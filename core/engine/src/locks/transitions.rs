//! The changes to holders and waiters that requests, timeouts and merges share.
//!
//! Each one commits its records, and keeps the timers, connections and counters consistent with
//! the table.
//!
//! To *commit* a record here means to buffer it for the log and to apply it to the table. It does
//! not imply that the record is durable or replicated.
//!
//! The functions that end a request build on each other:
//!
//! - `end_grant` respects `min_hold`, by choosing between `retain_grant` and `finish`.
//! - `finish` calls `remove_request`, and then grants the key to the next waiters.
//! - `remove_request` removes the request without serving the queue, so it issues no token.

use super::collections::{Hash32, LockSlot, RequestSlot};
use super::memory::{EVICTIONS_PER_INSERT, dedup_capacity};
use super::table::RequestState;
use super::{Engine, GrantId, RejectReason, WaitOutcome};
use crate::record::{EndReason, Record, RequestId, UserId};
use crate::time::Time;
use fairlock_protocol::{Millis, Token};

/// Distinguishes a release by a client from a removal by the node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EndedBy {
    Client,
    Node,
}

impl From<EndReason> for EndedBy {
    fn from(reason: EndReason) -> Self {
        match reason {
            EndReason::Released => Self::Client,
            EndReason::Expired => Self::Node,
        }
    }
}

impl Engine {
    /// Logs and applies a record. An active engine changes its table only through records.
    pub(super) fn commit(&mut self, now: Time, record: Record) {
        self.commit_hashed(now, self.table.hash_for(&record), record);
    }

    /// Like [`Self::commit`], given the hash of the record's key, so that a request hashes its key
    /// only once. Returns the slot of a new request.
    fn commit_hashed(&mut self, now: Time, hash: Hash32, record: Record) -> Option<RequestSlot> {
        // In Raft mode, the table has a clock, and replicas take the time of a record from the log.
        // So first log any time that has passed since the last record.
        if self.table.clock().is_some_and(|clock| clock.arrived < now) {
            self.record_time(now);
        }
        self.append(now, hash, record)
    }

    /// Encodes a record for the log and applies it, without logging the time first. Also schedules
    /// a check of the key's observers. Returns the slot of a new request.
    pub(super) fn append(
        &mut self,
        now: Time,
        hash: Hash32,
        record: Record,
    ) -> Option<RequestSlot> {
        debug_assert!(self.is_active());

        record.encode(&mut self.records);
        self.observers.mark_changed(&record);
        self.redirect_changed_waiter(&record);

        let added = self.table.apply_hashed(now, hash, record);
        self.note_long_start();
        added.expect("the record was derived from this table")
    }

    /// Redirects a waiter from before a demotion, if `record` is about to change it.
    #[inline(always)]
    pub(super) fn redirect_changed_waiter(&mut self, record: &Record) {
        if self.has_redirects() {
            self.redirects
                .before_record(&self.table, record, &mut self.completions);
        }
    }

    /// Commits a record that adds a holder or a waiter, and starts its timer.
    pub(super) fn add_request(&mut self, now: Time, hash: Hash32, record: Record) -> RequestSlot {
        let slot = self
            .commit_hashed(now, hash, record)
            .expect("the record adds a request");
        debug_assert!(
            !self.timers.is_set(slot)
                && !self.revocations.contains_key(&slot)
                && !self.connections.is_bound(slot),
            "the slot's previous request was not cleaned up"
        );

        self.set_timer(now, slot, Time::NEVER);
        slot
    }

    /// Removes a grant, or retains it until its `min_hold` has elapsed (Minimum hold time 2).
    pub(super) fn end_grant(&mut self, now: Time, grant: GrantId, reason: EndReason) {
        if self.table.min_hold_end(grant.slot) <= now {
            self.finish(now, grant.slot, reason.into());
        } else {
            self.retain_grant(now, grant, reason);
        }
    }

    /// Ends a grant, but keeps its key held until its `min_hold` has elapsed.
    pub(super) fn retain_grant(&mut self, now: Time, grant: GrantId, reason: EndReason) {
        let GrantId { token, slot } = grant;
        let request = self.table.request(slot);
        debug_assert_ne!(request.retained, Some(EndReason::Released));
        let id = self.table.request_id(slot);
        let attempt = request.attempt;
        let key = self.table.key(slot).clone();

        self.settle_grant(now, slot, reason.into());
        self.disconnect_timers.remove(slot);
        self.commit(now, Record::Retained { key, token, reason });
        self.set_timer(now, slot, Time::NEVER);
        self.remember_attempt(now, self.table.owner(slot).user, id, attempt);
    }

    /// Cancels any revocation of a grant that is ending, and updates the statistics. A retained
    /// grant is not counted, because it was counted when it was retained.
    fn settle_grant(&mut self, now: Time, slot: RequestSlot, by: EndedBy) {
        let request = self.table.request(slot);
        let delivered = self.revocations.remove(&slot).is_none();
        if request.retained.is_some() {
            return;
        }

        if by == EndedBy::Client {
            self.counters.released += 1;
        }
        if delivered {
            let held_micros = now.0.saturating_sub(self.table.since(slot).0);
            self.hold_times.record(held_micros);
        }
    }

    /// Removes a holder or waiter regardless of `min_hold`, and serves the queue.
    pub(super) fn finish(&mut self, now: Time, slot: RequestSlot, by: EndedBy) {
        let lock = self.table.request(slot).lock;
        self.remove_request(now, slot, by);
        self.serve_queue(now, lock);
    }

    /// Like [`Self::finish`], but leaves it to the caller to serve the queue.
    pub(super) fn remove_request(&mut self, now: Time, slot: RequestSlot, by: EndedBy) {
        let request = self.table.request(slot);
        let id = self.table.request_id(slot);
        let attempt = request.attempt;
        let user = self.table.owner(slot).user;

        // Only a `Released` record leaves a tombstone (Clustering 14). A grant that was released
        // during its `min_hold` gets that record only now, when it leaves the table. The tombstone
        // makes a merge free the key, so an earlier one would have cut `min_hold` short.
        let released = by == EndedBy::Client || request.retained == Some(EndReason::Released);
        let (hash, key) = self.table.hashed_key(slot);
        let record = match request.state() {
            RequestState::Waiting(waiter) => Record::Dequeued { key, waiter },
            RequestState::Holding(token) if released => Record::Released { key, token },
            RequestState::Holding(token) => Record::Expired { key, token },
        };

        if request.token().is_some() {
            self.settle_grant(now, slot, by);
        }
        self.timers.cancel(slot);
        self.disconnect_timers.remove(slot);
        self.connections.unbind(slot);

        self.commit_hashed(now, hash, record);
        self.remember_attempt(now, user, id, attempt);
    }

    /// Grants a key to the waiters at the head of its queue, and stops at the first waiter that is
    /// incompatible or disconnected (Locks 3 and 8).
    ///
    /// To bound the work, it also stops once the unpolled replies of all keys fill a batch, and
    /// leaves the rest to [`Self::serve_queue_later`]. That limit is checked after each waiter, so
    /// a call can handle one waiter even if other keys have filled the batch.
    pub(super) fn serve_queue(&mut self, now: Time, lock: LockSlot) {
        // Waiters that are removed without a reply count towards the batch too.
        let mut dropped = 0;
        while let Some(slot) = self.table.grantable_waiter(lock)
            && let Some(connection) = self.connections.of_waiter(slot)
        {
            if self.has_later_attempt(slot) {
                // The client has retried elsewhere, so it might never see or release a grant on
                // this connection. Drop the waiter instead.
                self.remove_request(now, slot, EndedBy::Node);
                dropped += 1;
            } else {
                match self.grant_to_waiter(now, slot) {
                    Ok(grant) => self.reply(connection, slot, WaitOutcome::Granted(grant)),
                    Err(reason) => {
                        self.reply(connection, slot, WaitOutcome::Rejected(reason));
                        self.remove_request(now, slot, EndedBy::Node);
                    }
                }
            }

            let batch_len = self.completions.len() + dropped;
            if batch_len >= self.config.cleanup_batch_size as usize {
                self.serve_queue_later(lock);
                return;
            }
        }
    }

    /// Returns whether the deduplication cache has a later attempt of the request in `slot`. A
    /// merge adds that entry if the client has retried on the other node (Clustering 17).
    pub(super) fn has_later_attempt(&self, slot: RequestSlot) -> bool {
        let request = self.table.request_id(slot);
        let latest = request.and_then(|id| self.table.dedup_attempt(id));
        latest > Some(self.table.request(slot).attempt)
    }

    /// Leaves a queue to [`Self::handle_timeout`], if its first waiter could be granted the key.
    pub(super) fn serve_queue_later(&mut self, lock: LockSlot) {
        if let Some(waiter) = self.table.grantable_waiter(lock) {
            self.stalled.push(self.table.key(waiter));
        }
    }

    /// Turns the first waiter of a key into a holder, and unbinds it from its connection. The
    /// caller sends the reply. If no token is left, the waiter is unchanged.
    pub(super) fn grant_to_waiter(
        &mut self,
        now: Time,
        slot: RequestSlot,
    ) -> Result<GrantId, RejectReason> {
        let token = self.allocate_token()?;
        let request = self.table.request(slot);
        let waiter = request.waiter_id().expect("the request is in a queue");

        let waited_micros = now.0.saturating_sub(self.table.since(slot).0);
        self.wait_times.record(waited_micros);
        self.record_granted_wait(now, slot);

        let (hash, key) = self.table.hashed_key(slot);
        self.commit_hashed(now, hash, Record::WaiterGranted { key, waiter, token });
        self.connections.unbind(slot);
        self.set_timer(now, slot, Time::NEVER);

        self.counters.granted += 1;
        self.counters.waiter_grants += 1;
        Ok(GrantId { token, slot })
    }

    /// Renews a grant for its client. Also cancels any revocation, because the client either has
    /// the token or is about to be sent it.
    pub(super) fn renew_grant(&mut self, now: Time, grant: GrantId, lease: Millis) {
        self.revocations.remove(&grant.slot);
        self.extend_lease(now, grant, lease, lease);
        self.counters.renewed += 1;
    }

    /// Moves a deadline to `remaining` from now, unless that would shorten the lease (Leases 3).
    ///
    /// `lease` is the grant's new full duration, which a restart of all leases uses (Clustering 8).
    /// It differs from `remaining` only in a merge.
    pub(super) fn extend_lease(
        &mut self,
        now: Time,
        grant: GrantId,
        lease: Millis,
        remaining: Millis,
    ) {
        let GrantId { token, slot } = grant;
        // A retained grant's deadline is the end of its `min_hold`, which no renewal may move.
        debug_assert!(self.table.holds(grant) && self.table.request(slot).retained.is_none());

        let requested = now.after(remaining);
        if requested >= self.table.deadline_without_restart(slot) {
            // A restart of all leases may already have moved the deadline beyond `requested`. The
            // renewal is logged all the same, because a merge of this table into another ignores
            // the restart (Clustering 13). In that case the grant keeps its old duration, because a
            // shorter duration would shorten the restarted lease.
            let is_covered_by_restart = requested < self.table.deadline(slot);
            let lease = if is_covered_by_restart {
                self.table.request(slot).lease
            } else {
                lease
            };

            let (hash, key) = self.table.hashed_key(slot);
            let record = Record::Renewed {
                key,
                token,
                lease,
                remaining,
            };
            self.commit_hashed(now, hash, record);
        }

        // An undelivered grant that a merge extends is still revoked on time.
        self.set_timer(now, slot, self.revocation_time(slot));
    }

    /// Adds a request to the deduplication cache, so that its attempts before `attempt` are
    /// dropped if they arrive late. Evicts other entries if the cache is full.
    pub(super) fn remember_attempt(
        &mut self,
        now: Time,
        user: Option<UserId>,
        id: Option<RequestId>,
        attempt: u32,
    ) {
        // No attempt precedes the first, so a request that was never retried needs no entry.
        if attempt == 0 {
            return;
        }
        let Some(request) = id else {
            return;
        };

        let previous = self.table.dedup_attempt(request);
        let record = Record::DedupInserted {
            request,
            user,
            attempt: attempt.max(previous.unwrap_or(0)),
            age: Millis(0),
        };
        self.commit(now, record);

        let capacity = dedup_capacity(self.config.max_memory);
        for _ in 0..EVICTIONS_PER_INSERT {
            if let Some(request) = self.table.excess_dedup_entry(capacity) {
                self.commit(now, Record::DedupRemoved { request });
                self.counters.dedup_evictions += 1;
            }
        }
    }

    pub(super) fn allocate_token(&mut self) -> Result<Token, RejectReason> {
        self.tokens.allocate().ok_or(RejectReason::TokensExhausted)
    }
}
