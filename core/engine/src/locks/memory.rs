//! What counts towards `max_memory` (Limits 8).
//!
//! The *charge* of an item is the number of bytes that it counts as. It covers the item's copies in
//! the table, in a snapshot and in the log. It depends only on the item, not on the allocator or on
//! what the item shares with others, so replicas agree and no user can change another's usage.
//! `tests/processes/examples/memory.rs` measures the result.

use crate::record::UserId;
use fairlock_protocol::{Key, Mode, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The base charge for a holder or waiter. Retries, renewals and attach cannot be refused for lack
/// of memory, so the charge includes all that they can add: 512 bytes for the request, its indexes,
/// its timer and its records, 712 for an owner of its own with the longest names and address, and
/// 114 for `release_after_disconnect`.
const REQUEST_BYTES: u64 = 1344;
/// The extra charge for an observer, or for a request that can share its key. A key with several
/// holders or with an observer has B-trees of its own.
const INDEX_BYTES: u64 = 512;
/// A key or a value has a copy in the table, in a snapshot and in the log.
const COPIES: u64 = 3;

/// The charge for a deduplication entry, or for the tombstone of a stale release.
pub(super) const HISTORY_ENTRY_BYTES: u64 = 256;
/// Deduplication entries and stale releases may each use `max_memory` divided by this number.
const HISTORY_DIVISOR: u64 = 16;
const MAX_STALE_RELEASES: usize = 100_000;

/// The most entries that one insertion evicts from a full cache. It is more than one, so that a
/// cache shrinks back to its capacity after a merge or after `max_memory` was lowered.
///
/// Nodes may have different limits, so the active node logs each eviction as a record.
pub(super) const EVICTIONS_PER_INSERT: usize = 2;

/// Returns the charge for a request. A waiter's charge does not change when it is granted.
pub(super) fn request_bytes(key: &Key, mode: Mode, value: Option<&Value>) -> u64 {
    let length = key.bytes().len() + value.map_or(0, |value| value.bytes().len());
    let index = if mode == Mode::Exclusive {
        0
    } else {
        INDEX_BYTES
    };
    REQUEST_BYTES + index + COPIES * length as u64
}

pub(super) fn observer_bytes(key: &Key) -> u64 {
    request_bytes(key, Mode::Shared, None)
}

/// Returns how many deduplication entries are kept.
pub(super) fn dedup_capacity(max_memory: u64) -> usize {
    usize::try_from(max_memory / HISTORY_DIVISOR / HISTORY_ENTRY_BYTES).unwrap_or(usize::MAX)
}

/// Returns how many tombstones of stale releases are kept. Unlike deduplication entries they never
/// expire, so a large budget would only let them look like a leak.
pub(super) fn stale_capacity(max_memory: u64) -> usize {
    dedup_capacity(max_memory).min(MAX_STALE_RELEASES)
}

/// Chooses what a full cache evicts: the oldest entry of the user that has the most. A user that
/// floods the cache therefore displaces its own entries. `K` identifies an entry, and is ordered by
/// age.
pub(super) struct EvictionOrder<K> {
    by_user: BTreeMap<Option<UserId>, BTreeSet<K>>,
    /// The users, ordered by their numbers of entries.
    by_count: BTreeSet<(usize, Option<UserId>)>,
}

impl<K> Default for EvictionOrder<K> {
    fn default() -> Self {
        Self {
            by_user: BTreeMap::new(),
            by_count: BTreeSet::new(),
        }
    }
}

impl<K: Ord> EvictionOrder<K> {
    pub(super) fn insert(&mut self, user: Option<UserId>, entry: K) {
        let entries = self.by_user.entry(user).or_default();
        self.by_count.remove(&(entries.len(), user));
        entries.insert(entry);
        self.by_count.insert((entries.len(), user));
    }

    pub(super) fn remove(&mut self, user: Option<UserId>, entry: &K) {
        let entries = self.by_user.get_mut(&user).expect("the entry was inserted");
        self.by_count.remove(&(entries.len(), user));

        let removed = entries.remove(entry);
        debug_assert!(removed);

        if entries.is_empty() {
            self.by_user.remove(&user);
        } else {
            self.by_count.insert((entries.len(), user));
        }
    }

    /// Returns the entry to evict next.
    pub(super) fn next(&self) -> Option<&K> {
        let (_, user) = self.by_count.last()?;
        self.by_user[user].first()
    }
}
