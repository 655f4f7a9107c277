//! Time units and a queue of deadlines.

use fairlock_protocol::Millis;
use std::collections::BTreeSet;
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
    let mut earliest = Timestamp::NEVER;
    for deadline in deadlines {
        earliest = earliest.min(deadline.unwrap_or(Timestamp::NEVER));
    }
    (earliest != Timestamp::NEVER).then_some(earliest)
}

/// A queue of deadlines. Equal deadlines expire in key order.
///
/// The owner of a key stores its deadline, so that an unchanged one costs no lookup.
pub(crate) struct Timers<K> {
    queue: BTreeSet<(Timestamp, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Timers {
            queue: BTreeSet::new(),
        }
    }
}

impl<K: Copy + Ord> Timers<K> {
    /// Replaces or clears the deadline of `key`. `timer` is the owner's copy of that deadline.
    pub(crate) fn set(
        &mut self,
        key: K,
        timer: &mut Option<Timestamp>,
        deadline: Option<Timestamp>,
    ) {
        if *timer == deadline {
            return;
        }

        if let Some(previous) = *timer {
            self.queue.remove(&(previous, key));
        }
        if let Some(deadline) = deadline {
            self.queue.insert((deadline, key));
        }
        *timer = deadline;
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

    /// Returns every timer, earliest first.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (Timestamp, K)> {
        self.queue.iter().copied()
    }
}
