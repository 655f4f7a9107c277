//! Time units and a queue of deadlines.

use crate::maps;
use fairlock_protocol::Millis;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::hash::Hash;
use std::ops::{Add, AddAssign, Sub};
use std::time::Duration;

/// A duration in microseconds.
pub type Micros = u64;

/// A reading of a monotonic clock that counts system suspend, in microseconds from any origin.
///
/// Threads read the clock independently, so successive readings may be slightly out of order.
/// Subtraction therefore saturates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Precedes every reading.
    pub const ZERO: Self = Self(0);
    /// Follows every reading.
    pub const NEVER: Self = Self(u64::MAX);
}

impl Add<Micros> for Timestamp {
    type Output = Self;

    fn add(self, duration: Micros) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl AddAssign<Micros> for Timestamp {
    fn add_assign(&mut self, duration: Micros) {
        *self = *self + duration;
    }
}

impl Sub<Micros> for Timestamp {
    type Output = Self;

    fn sub(self, duration: Micros) -> Self {
        Self(self.0.saturating_sub(duration))
    }
}

impl Sub for Timestamp {
    type Output = Micros;

    fn sub(self, earlier: Self) -> Micros {
        self.0.saturating_sub(earlier.0)
    }
}

pub(crate) const MILLISECOND: Micros = 1_000;
pub(crate) const SECOND: Micros = 1_000_000;
/// Leaves room to add and multiply durations without overflow.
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

/// Returns the earliest of the deadlines that are set. [`Timestamp::NEVER`] counts as unset.
pub(crate) fn earliest<const N: usize>(deadlines: [Option<Timestamp>; N]) -> Option<Timestamp> {
    // `flatten().min()` compiles to a branch on the unused payload of `None`. That is harmless, but
    // valgrind reports it in every C program.
    let deadlines = deadlines.map(|deadline| deadline.unwrap_or(Timestamp::NEVER));
    deadlines
        .into_iter()
        .min()
        .filter(|at| *at != Timestamp::NEVER)
}

/// At most one deadline per key. Equal deadlines expire in key order.
pub(crate) struct Timers<K> {
    queue: BTreeSet<(Timestamp, K)>,
    deadlines: FxHashMap<K, Timestamp>,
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
    pub(crate) fn set(&mut self, key: K, deadline: Option<Timestamp>) {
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

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.queue.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the keys whose timers are due at `now`, earliest first.
    pub(crate) fn expired(&self, now: Timestamp) -> impl Iterator<Item = K> {
        let due = self
            .queue
            .iter()
            .take_while(move |(deadline, _)| *deadline <= now);
        due.map(|&(_, key)| key)
    }

    /// Removes the earliest timer and returns its key, if it is due at `now`.
    pub(crate) fn pop_expired(&mut self, now: Timestamp) -> Option<K> {
        let &(deadline, key) = self.queue.first()?;
        if deadline > now {
            return None;
        }

        self.set(key, None);
        Some(key)
    }

    /// Returns every timer, earliest first.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (Timestamp, K)> {
        assert_eq!(self.queue.len(), self.deadlines.len());
        self.queue.iter().copied()
    }
}
