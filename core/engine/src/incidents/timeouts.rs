//! Finds the keys on which acquires keep timing out.
//!
//! The total number of timeouts cannot show this: one stuck key disappears among busy ones. A
//! *streak* is the timeouts of one key since its latest grant.

use super::{Incident, IncidentKind};
use crate::locks::LockTable;
use crate::time::Time;
use fairlock_protocol::{Key, KeyRef, Millis, Token};
use std::collections::BTreeMap;
use std::sync::Arc;

const MAX_STREAKS: usize = 1024;
/// A streak becomes an incident when it is this long.
const REPORT_AFTER: Millis = Millis(60_000);
/// A streak ends after this long without a timeout.
const MAX_GAP: Millis = Millis(15 * 60_000);
/// Limits the cost of looking for ended streaks while there is no room for a new one.
const PRUNE_INTERVAL: Millis = Millis(1000);

struct Streak {
    /// The key's latest holder.
    token: Token,
    first: Time,
    last: Time,
}

impl Streak {
    fn length(&self) -> Millis {
        self.last.since(self.first)
    }

    fn continues(&self, now: Time, table: &LockTable, key: &Key) -> bool {
        now <= self.last.after(MAX_GAP) && table.latest_token(key.as_ref()) == Some(self.token)
    }
}

/// The streaks of a bounded number of keys. Ended ones are removed lazily, so grants cost nothing.
#[derive(Default)]
pub(crate) struct TimeoutStreaks {
    streaks: BTreeMap<Key, Streak>,
    next_prune: Time,
}

impl TimeoutStreaks {
    /// Counts a waiter that timed out. Returns an incident once per long streak.
    pub(crate) fn record(
        &mut self,
        now: Time,
        table: &LockTable,
        key: KeyRef<'_>,
    ) -> Option<Incident> {
        // A leader is meant to keep its key, however long the other candidates wait.
        if table.leader(key).is_some() {
            return None;
        }
        let holder = table.inspect(now, key)?;
        let new = Streak {
            token: table.latest_token(key)?,
            first: now,
            last: now,
        };
        let key = key.to_key();
        let Some(streak) = self.streaks.get_mut(&key) else {
            if self.make_room(now, table) {
                self.streaks.insert(key, new);
            }
            return None;
        };
        if !streak.continues(now, table, &key) {
            *streak = new;
        }
        let reported = streak.length() >= REPORT_AFTER;
        streak.last = now;
        (!reported && streak.length() >= REPORT_AFTER).then(|| Incident {
            key: Some(key),
            token: Some(holder.token),
            client: Some(Arc::new(holder.owner.clone())),
            ..Incident::new(now, IncidentKind::Timeouts)
        })
    }

    fn make_room(&mut self, now: Time, table: &LockTable) -> bool {
        if self.streaks.len() >= MAX_STREAKS && now >= self.next_prune {
            self.next_prune = now.after(PRUNE_INTERVAL);
            self.streaks
                .retain(|key, streak| streak.continues(now, table, key));
        }
        self.streaks.len() < MAX_STREAKS
    }

    /// Returns the time between the first and the last timeout of the longest current streak.
    pub(crate) fn longest(&self, now: Time, table: &LockTable) -> Millis {
        let current = self.streaks.iter().filter(|(key, streak)| {
            streak.last > streak.first && streak.continues(now, table, key)
        });
        let lengths = current.map(|(_, streak)| streak.length());
        lengths.max().unwrap_or_default()
    }
}
