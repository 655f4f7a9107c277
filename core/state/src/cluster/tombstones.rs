//! Releases that arrived before their grants ("Clustering" in `docs/semantics.md`).

use crate::engine::ReleaseTombstone;
use crate::record::Grant;
use crate::time::Time;
use fairlock_protocol::Millis;
use std::collections::{BTreeSet, VecDeque};

const RETENTION: Millis = Millis(600_000);
pub(super) const CAPACITY: usize = 100_000;

/// A bounded, expiring set of releases of unknown tokens.
#[derive(Default)]
pub(super) struct Tombstones {
    set: BTreeSet<ReleaseTombstone>,
    by_age: VecDeque<(Time, ReleaseTombstone)>,
}

impl Tombstones {
    pub(super) fn insert(&mut self, now: Time, tombstone: ReleaseTombstone) {
        self.evict(now);
        if self.set.insert(tombstone.clone()) {
            self.by_age.push_back((now, tombstone));
            self.evict(now);
        }
    }

    /// Whether `grant` was released by a client that was allowed to release it.
    pub(super) fn covers(&mut self, now: Time, grant: &Grant) -> bool {
        self.evict(now);
        [None, grant.owner.user].into_iter().any(|only_user| {
            self.set.contains(&ReleaseTombstone {
                token: grant.token,
                key: grant.key.clone(),
                only_user,
            })
        })
    }

    pub(super) fn iter(&mut self, now: Time) -> impl Iterator<Item = &ReleaseTombstone> {
        self.evict(now);
        self.set.iter()
    }

    fn evict(&mut self, now: Time) {
        while let Some((inserted, oldest)) = self.by_age.front()
            && (self.by_age.len() > CAPACITY || inserted.after(RETENTION) <= now)
        {
            self.set.remove(oldest);
            self.by_age.pop_front();
        }
    }
}
