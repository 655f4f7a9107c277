//! The keys on which requests have recently waited. See "Contention" in `docs/monitoring.md`.
//!
//! The engine's overall counters cannot show a stuck or overloaded key, because it disappears among
//! the busy ones. This cache keeps statistics per key. It is local to the active node, and changes
//! only when a wait ends.
//!
//! It is a set-associative cache: a key belongs to the set of its hash shard, and replaces the
//! least important entry there. That bounds both the memory and the cost of a wait. Clients cannot
//! predict the hash, but a listing reveals which keys share a shard; see `docs/security.md`.
//!
//! An entry's importance is its *rank*, a weighted count of its recent waits. A key *may be stuck*
//! if a wait has recently failed behind a holder that it still has. Its failures can be minutes
//! apart, so its rank is raised to keep busy keys from displacing it in between.

mod recent;
mod streak;

pub use recent::WaitTotals;
pub use streak::FailureCause;

use super::collections::{Hash32, RequestSlot, SHARDS};
use super::{Engine, LockTable};
use crate::record::Owner;
use crate::time::Time;
use fairlock_protocol::{Key, Millis, Token};
use recent::RecentWaits;
use std::cmp::Reverse;
use std::sync::Arc;
use streak::{FailedWait, FailureStreak};

const ENTRIES_PER_SET: usize = 8;
/// The rank that a failed wait adds to its entry. A granted wait adds 1.
const FAILURE_RANK: u64 = 8;
/// While a set has at most this many keys that may be stuck, none of them is replaced.
const RESERVED_FOR_STUCK: usize = ENTRIES_PER_SET / 2;
/// The least rank of a key that may be stuck, in a set with more than [`RESERVED_FOR_STUCK`] of
/// those keys.
const STUCK_RANK: u64 = 2 * FAILURE_RANK;

/// The maximum number of a key's present waiters whose time is added to its total.
const COUNTED_WAITERS: usize = 1000;

/// How a wait failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitFailure {
    /// Its limit elapsed.
    TimedOut,
    /// Its client cancelled it.
    Cancelled,
    /// Its connection closed, and its client did not retry in time (Locks 8).
    Disconnected,
}

impl WaitFailure {
    /// All failures, in declaration order.
    pub const ALL: [Self; 3] = [Self::TimedOut, Self::Cancelled, Self::Disconnected];

    /// Returns the metric label.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::TimedOut => "timeout",
            Self::Cancelled => "cancelled",
            Self::Disconnected => "disconnected",
        }
    }
}

/// A key whose waits have kept failing for long enough to be an incident.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailingKey {
    /// The key.
    pub key: Key,
    /// Why its waits fail.
    pub cause: FailureCause,
    /// The oldest holder, unless the key is reserved for a waiter.
    pub holder: Option<(Token, Arc<Owner>)>,
}

/// The wait statistics of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ContendedKey {
    /// The key.
    pub key: Key,
    /// The waits of the last few minutes. The time includes those that have not ended.
    pub recent: WaitTotals,
    /// The length of the queue.
    pub waiters: u64,
    /// The age of the oldest holder, if there is one.
    pub held_for: Option<Millis>,
}

/// The statistics of one key in the cache.
struct Entry {
    hash: Hash32,
    key: Key,
    recent: RecentWaits,
    streak: Option<FailureStreak>,
}

impl Entry {
    fn stuck_since(&self, now: Time, table: &LockTable) -> Option<Time> {
        self.streak.as_ref()?.stuck_since(now, table)
    }

    /// Returns the entry's rank and a tie-breaker. The entry with the lowest pair in a set is
    /// replaced.
    ///
    /// A key that may be stuck ranks at least `stuck_rank`. Among equal ranks, keys that are not
    /// stuck are replaced first, and the key that has been stuck for longest is replaced last.
    fn eviction_rank(
        &self,
        now: Time,
        table: &LockTable,
        stuck_rank: u64,
    ) -> (u64, Option<Reverse<Time>>) {
        let totals = self.recent.totals(now);
        let rank = totals.granted + totals.failed * FAILURE_RANK;
        match self.stuck_since(now, table) {
            Some(since) => (rank.max(stuck_rank), Some(Reverse(since))),
            None => (rank, None),
        }
    }
}

/// A bounded cache of wait statistics by key. It allocates nothing until a wait ends.
#[derive(Default)]
pub(super) struct Contention {
    sets: Vec<Vec<Entry>>,
}

impl Contention {
    /// Returns the entry for the key of a waiter. Adds the entry if necessary, which replaces
    /// another one if the set is full.
    fn entry(&mut self, now: Time, table: &LockTable, waiter: RequestSlot) -> &mut Entry {
        if self.sets.is_empty() {
            self.sets.resize_with(SHARDS, Vec::new);
        }

        let (hash, key) = table.hashed_key(waiter);
        let set = &mut self.sets[hash.shard()];
        if let Some(index) = set
            .iter()
            .position(|entry| entry.hash == hash && entry.key == key)
        {
            return &mut set[index];
        }

        let entry = Entry {
            hash,
            key,
            recent: RecentWaits::default(),
            streak: None,
        };
        if set.len() < ENTRIES_PER_SET {
            set.push(entry);
            return set.last_mut().expect("the set is not empty");
        }

        let victim = entry_to_replace(set, now, table);
        *victim = entry;
        victim
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.sets.iter().flatten()
    }

    fn recent(&self, now: Time, table: &LockTable, key: &Key) -> WaitTotals {
        let set = self.sets.get(table.hash(key.as_ref()).shard());
        let entry = set.into_iter().flatten().find(|entry| entry.key == *key);
        entry.map_or_else(WaitTotals::default, |entry| entry.recent.totals(now))
    }
}

/// Returns the least important entry of a full set.
fn entry_to_replace<'a>(set: &'a mut [Entry], now: Time, table: &LockTable) -> &'a mut Entry {
    let stuck_count = set
        .iter()
        .filter(|entry| entry.stuck_since(now, table).is_some())
        .count();
    let stuck_rank = if stuck_count <= RESERVED_FOR_STUCK {
        u64::MAX
    } else {
        STUCK_RANK
    };

    set.iter_mut()
        .min_by_key(|entry| entry.eviction_rank(now, table, stuck_rank))
        .expect("the set is full")
}

impl Engine {
    /// Counts a wait that is about to end with a grant.
    pub(super) fn record_granted_wait(&mut self, now: Time, waiter: RequestSlot) {
        // A campaign may have waited behind leaders for days, which is not contention, so it is not
        // counted.
        if self.table.request(waiter).campaign {
            return;
        }

        let entry = self.contention.entry(now, &self.table, waiter);
        entry.recent.record_grant(now, self.table.since(waiter));
        if let Some(streak) = &mut entry.streak {
            streak.record_grant();
        }
    }

    /// Counts a wait that is about to fail, and queues a [`FailingKey`] if the key's failures have
    /// now become an incident.
    pub(super) fn record_failed_wait(&mut self, now: Time, waiter: RequestSlot, how: WaitFailure) {
        let table = &self.table;
        let request = table.request(waiter);
        let key = table.key(waiter);

        // A leader is meant to keep its key, so a campaign that gives up behind one is not counted.
        if request.campaign && table.leader(key.as_ref()).is_some() {
            return;
        }

        let user = table.owner(waiter).user;
        self.counters.failed_waits[how as usize] += 1;
        self.user_counters.of_mut(user).failed_waits += 1;

        let entry = self.contention.entry(now, table, waiter);
        entry.recent.record_failure(now, table.since(waiter));

        let wait = FailedWait {
            how,
            waited: now.since(table.since(waiter)),
            blockers: table.blockers(request.lock),
        };
        let Some(streak) = &mut entry.streak else {
            entry.streak = Some(FailureStreak::new(now, wait));
            return;
        };
        if let Some(cause) = streak.record_failure(now, wait) {
            let holder = table.inspect(now, key.as_ref());
            self.failing_keys.push_back(FailingKey {
                key: key.clone(),
                cause,
                holder: holder.map(|row| (row.token, Arc::new(row.owner.clone()))),
            });
        }
    }

    /// Returns the duration of the longest ongoing streak of failed waits for one key.
    pub fn longest_failure_streak(&self, now: Time) -> Millis {
        self.contention
            .entries()
            .filter_map(|entry| entry.streak.as_ref())
            .map(|streak| streak.length(now, &self.table))
            .max()
            .unwrap_or_default()
    }

    /// Describes the `limit` keys whose ended waits took the most time, and also the keys in
    /// `queued`, which may have no ended wait yet. The key with the most waiting comes first.
    pub fn contended_keys(&self, now: Time, limit: usize, queued: &[Key]) -> Vec<ContendedKey> {
        let mut ranked: Vec<_> = self
            .contention
            .entries()
            .map(|entry| (entry.recent.totals(now), &entry.key))
            .filter(|(totals, _)| *totals != WaitTotals::default())
            .collect();
        if ranked.len() > limit {
            ranked.select_nth_unstable_by_key(limit, |(totals, _)| Reverse(totals.micros));
            ranked.truncate(limit);
        }

        let mut keys: Vec<_> = ranked.iter().map(|(_, key)| *key).chain(queued).collect();
        keys.sort_unstable();
        keys.dedup();

        let mut rows: Vec<_> = keys.iter().map(|key| self.describe(now, key)).collect();
        rows.sort_by_key(|row| Reverse(row.recent.micros));
        rows
    }

    fn describe(&self, now: Time, key: &Key) -> ContendedKey {
        let table = &self.table;
        let mut recent = self.contention.recent(now, table, key);

        // The recorded totals cover only the waits that have ended, so add the time of the present
        // waiters.
        if let Some(lock) = table.find_lock(key.as_ref()) {
            for waiter in table.queue(lock).take(COUNTED_WAITERS) {
                if !table.request(waiter).campaign {
                    recent.add_time(now, table.since(waiter));
                }
            }
        }

        ContendedKey {
            key: key.clone(),
            recent,
            waiters: table.queue_length(key.as_ref()),
            held_for: table.inspect(now, key.as_ref()).map(|row| row.held_for),
        }
    }
}
