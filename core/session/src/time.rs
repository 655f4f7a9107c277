//! Time units and a queue of deadlines.

use crate::maps;
use fairlock_protocol::Millis;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::hash::Hash;
use std::time::Duration;

/// An instant or a duration in microseconds, on a monotonic clock that counts system suspend.
///
/// Threads read the clock independently, so successive instants may be slightly out of order.
pub type Micros = u64;

pub(crate) const MILLISECOND: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000_000;
/// The longest duration that can be added to an instant without overflow.
const MAX_DURATION: Micros = Micros::MAX / 4;

pub(crate) fn micros(time: Millis) -> Micros {
    time.0 * MILLISECOND
}

/// Converts a duration, capped at [`MAX_DURATION`].
pub(crate) fn from_duration(duration: Duration) -> Micros {
    duration.as_micros().min(u128::from(MAX_DURATION)) as Micros
}

pub(crate) fn seconds(time: Micros) -> f64 {
    time as f64 / SECOND as f64
}

pub(crate) fn earliest<const N: usize>(deadlines: [Option<Micros>; N]) -> Option<Micros> {
    // `flatten().min()` compiles to a branch on the unused payload of `None`. That is harmless, but
    // valgrind reports it in every C program.
    let deadlines = deadlines.map(|deadline| deadline.unwrap_or(Micros::MAX));
    deadlines.into_iter().min().filter(|at| *at != Micros::MAX)
}

/// At most one deadline per key. Equal deadlines expire in key order.
pub(crate) struct Timers<K> {
    queue: BTreeSet<(Micros, K)>,
    deadlines: FxHashMap<K, Micros>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Timers {
            queue: BTreeSet::new(),
            deadlines: FxHashMap::default(),
        }
    }
}

impl<K: Copy + Ord + Hash> Timers<K> {
    /// Replaces or clears the deadline of `key`.
    pub(crate) fn set(&mut self, key: K, deadline: Option<Micros>) {
        let previous = match deadline {
            Some(deadline) => self.deadlines.insert(key, deadline),
            None => maps::remove(&mut self.deadlines, &key),
        };
        if previous == deadline {
            return;
        }
        if let Some(previous) = previous {
            self.queue.remove(&(previous, key));
        }
        if let Some(deadline) = deadline {
            self.queue.insert((deadline, key));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Micros> {
        self.queue.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn pop_expired(&mut self, now: Micros) -> Option<K> {
        let &(_, key) = self
            .queue
            .first()
            .filter(|(deadline, _)| *deadline <= now)?;
        self.set(key, None);
        Some(key)
    }
}
