//! Reads the table as the records that rebuild it, in the order of [`SnapshotPosition`].

use super::dedup::DedupEntry;
use super::position::RequestPosition;
use super::{GrantId, Lock, LockTable, RequestState, SnapshotPosition};
use crate::locks::collections::{LockSlot, RequestSlot, SHARDS};
use crate::record::{Grant, QueuedRequest, Record, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, KeyRef, Millis, Token};

impl LockTable {
    pub(in crate::locks) fn shard_of_key(&self, key: KeyRef<'_>) -> usize {
        self.hash(key).shard()
    }

    /// Returns the first position that a record changes, or `None` if it only changes metadata.
    pub(in crate::locks) fn position_of(&self, record: &Record) -> Option<SnapshotPosition> {
        Some(match record {
            Record::Seeded { .. } | Record::TermStarted { .. } => return None,
            Record::Elapsed { .. }
            | Record::LeasesRestarted { .. }
            | Record::GrantsPaused { .. } => SnapshotPosition::START,
            Record::TokensReleased { first, .. } => SnapshotPosition::Released(*first),
            Record::ReleaseRemembered { token, release }
            | Record::ReleaseForgotten { token, release } => {
                SnapshotPosition::StaleRelease(*token, *release)
            }
            Record::DedupInserted { request, .. } | Record::DedupRemoved { request } => {
                SnapshotPosition::Shard(self.hasher().request(*request).shard(), None)
            }
            Record::Enqueued(QueuedRequest {
                key, id: waiter, ..
            })
            | Record::WaiterGranted { key, waiter, .. }
            | Record::WaiterRetried { key, waiter, .. }
            | Record::Dequeued { key, waiter } => {
                self.request_position(key, RequestState::Waiting(*waiter))
            }
            Record::Granted(Grant { key, token, .. })
            | Record::Renewed { key, token, .. }
            | Record::Released { key, token }
            | Record::Expired { key, token }
            | Record::Retained { key, token, .. }
            | Record::Outranked { key, token }
            | Record::GrantRetried { key, token, .. } => {
                self.request_position(key, RequestState::Holding(*token))
            }
        })
    }

    pub(super) fn request_position(&self, key: &Key, state: RequestState) -> SnapshotPosition {
        let hash = self.hash(key.as_ref());
        let request = RequestPosition {
            hash,
            key: key.clone(),
            state,
        };
        SnapshotPosition::Shard(hash.shard(), Some(request))
    }

    pub(in crate::locks) fn shard_locks(
        &self,
        shard: usize,
    ) -> impl ExactSizeIterator<Item = &Lock> {
        self.locks_by_key.shard(shard).map(|lock| &self.locks[lock])
    }

    /// Returns the records that rebuild the table from `start` on, in the order of their positions.
    pub(in crate::locks) fn records_from<'a>(
        &'a self,
        now: Time,
        start: &'a SnapshotPosition,
    ) -> impl Iterator<Item = Record> {
        // In Raft mode, the next log entry states the time since the last record. Durations in the
        // snapshot therefore count from that record too, and not from the present.
        let now = self.clock.map_or(now, |clock| clock.arrived);

        let times = (*start == SnapshotPosition::START).then(|| self.time_records(now));

        let (first_shard, first_request) = match start {
            SnapshotPosition::Shard(shard, request) => (*shard, request.as_ref()),
            // The other positions follow the last shard.
            _ => (SHARDS, None),
        };
        let shards = (first_shard..SHARDS).flat_map(move |shard| {
            let start = if shard == first_shard {
                first_request
            } else {
                None
            };
            self.shard_records(now, shard, start)
        });

        let tombstones = self.tombstones.records_from(start);
        times.into_iter().flatten().chain(shards).chain(tombstones)
    }

    /// Returns the records that rebuild the log's clock, the last restart of all leases, and a
    /// pause of grants.
    fn time_records(&self, now: Time) -> impl Iterator<Item = Record> {
        let elapsed = self
            .clock
            .is_some()
            .then_some(Record::Elapsed { micros: 0 });
        let restart = self.restarted_at.map(|time| Record::LeasesRestarted {
            // The age is rounded down, unlike in `Time::since`. A greater age would move the
            // restart back, and so shorten the leases.
            age: Millis(self.log_time(now).0.saturating_sub(time.0) / 1000),
        });
        let pause = self.grant_pause_end().map(|end| Record::GrantsPaused {
            remaining: end.since(now).max(Millis(1)),
        });
        elapsed.into_iter().chain(restart).chain(pause)
    }

    /// Returns the records that rebuild a shard, from its beginning or from the request `start`.
    fn shard_records<'a>(
        &'a self,
        now: Time,
        shard: usize,
        start: Option<&'a RequestPosition>,
    ) -> impl Iterator<Item = Record> {
        // The deduplication entries of a shard precede all of its requests.
        let entries = start
            .is_none()
            .then(|| self.dedup.shard(shard))
            .into_iter()
            .flatten()
            .map(move |entry| self.dedup_record(now, entry));

        let requests = self
            .sorted_locks(shard, start)
            .flat_map(move |lock| {
                let first = match start {
                    Some(start) if start.key == self.locks[lock].key => start.state,
                    _ => RequestState::Waiting(WaiterId(0)),
                };
                self.requests_from(lock, first)
            })
            .map(move |slot| self.to_record(now, slot));

        entries.chain(requests)
    }

    /// Returns the locks of a shard in the order of their positions, from the lock of `start` on.
    fn sorted_locks(
        &self,
        shard: usize,
        start: Option<&RequestPosition>,
    ) -> impl Iterator<Item = LockSlot> {
        let first = start.map(|start| (start.hash, &start.key));
        let mut locks = Vec::with_capacity(self.locks_by_key.shard(shard).len());
        for lock in self.locks_by_key.shard(shard) {
            let Lock { hash, key, .. } = &self.locks[lock];
            if Some((*hash, key)) >= first {
                locks.push((*hash, lock));
            }
        }

        let key_of = |lock| &self.locks[lock].key;
        locks.sort_unstable_by(|&(a_hash, a), &(b_hash, b)| {
            a_hash.cmp(&b_hash).then_with(|| key_of(a).cmp(key_of(b)))
        });
        locks.into_iter().map(|(_, lock)| lock)
    }

    /// Returns the waiters and then the holders of a lock whose states are at least `first`.
    fn requests_from(
        &self,
        lock: LockSlot,
        first: RequestState,
    ) -> impl Iterator<Item = RequestSlot> {
        let waiters = match first {
            RequestState::Waiting(waiter) => Some(self.waiters_from(lock, waiter)),
            RequestState::Holding(_) => None,
        };
        let waiters = waiters.into_iter().flatten().map(|(slot, _)| slot);

        // `after` is exclusive, so step back by one to include `first`.
        let after = match first {
            RequestState::Waiting(_) => None,
            RequestState::Holding(token) => Token::new(token.get() - 1),
        };
        let holders = self.holder_set(lock).iter(after, self.holder_attributes());

        waiters.chain(holders)
    }

    pub(super) fn dedup_record(&self, now: Time, entry: DedupEntry) -> Record {
        Record::DedupInserted {
            request: entry.request,
            user: entry.user,
            attempt: entry.attempt,
            age: now.since(self.to_local(entry.inserted)),
        }
    }

    /// Returns the record that adds the holder or waiter in `slot` to another table.
    fn to_record(&self, now: Time, slot: RequestSlot) -> Record {
        let request = &self.requests[slot];
        match request.state() {
            RequestState::Holding(token) => self.grant_record(now, GrantId { token, slot }),
            RequestState::Waiting(id) => Record::Enqueued(QueuedRequest {
                key: self.key(slot).clone(),
                id,
                owner: self.owner(slot).clone(),
                tag: request.tag(),
                lease: request.lease,
                remaining: (request.logged_deadline != Time::NEVER)
                    .then(|| self.deadline(slot).since(now)),
                age: now.since(self.since(slot)),
                min_hold: self.min_holds.requested(slot),
                mode: self.mode(slot),
                value: self.values.get(&slot).cloned(),
                campaign: request.campaign,
            }),
        }
    }

    /// Returns the record that copies a grant to another table. Its remaining time leaves out the
    /// last restart of all leases.
    ///
    /// A snapshot stores that restart in a record of its own. A merge must not pass it on at all: a
    /// node that keeps going offline restarts its leases each time, so its merges would keep the
    /// lock of a dead holder from ever expiring.
    pub(super) fn grant_record(&self, now: Time, grant: GrantId) -> Record {
        Record::Granted(Grant {
            remaining: self.deadline_without_restart(grant.slot).since(now),
            ..self.to_grant(now, grant)
        })
    }

    /// Returns a copy of a grant. Its remaining time includes the last restart of all leases.
    pub(in crate::locks) fn to_grant(&self, now: Time, GrantId { token, slot }: GrantId) -> Grant {
        let request = &self.requests[slot];
        Grant {
            key: self.key(slot).clone(),
            token,
            owner: self.owner(slot).clone(),
            tag: request.tag(),
            lease: request.lease,
            remaining: self.deadline(slot).since(now),
            age: now.since(self.since(slot)),
            min_hold: self.min_hold_end(slot).since(now),
            retained: request.retained,
            outranked: self.is_outranked(slot),
            mode: self.mode(slot),
            value: self.values.get(&slot).cloned(),
            campaign: request.campaign,
        }
    }

    /// Returns the contents in a canonical order, so that tests can compare tables.
    #[cfg(any(test, feature = "test-util"))]
    pub fn to_records(&self, now: Time) -> Vec<Record> {
        let mut records: Vec<_> = self.records_from(now, &SnapshotPosition::START).collect();
        records.extend(self.metadata.seed.map(|seed| Record::Seeded { seed }));
        records.push(Record::TermStarted { term: self.term() });

        // The sort is stable, so it preserves the order within a queue.
        records.sort_by_cached_key(|record| match record {
            Record::Granted(Grant { key, .. }) => (Some((key.clone(), 0)), None),
            Record::Enqueued(QueuedRequest { key, .. }) => (Some((key.clone(), 1)), None),
            Record::DedupInserted { request, .. } => (None, Some(*request)),
            _ => (None, None),
        });
        records
    }
}
