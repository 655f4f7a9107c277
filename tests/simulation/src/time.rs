//! Simulated time, and each host's imperfect view of it.

use fastrand::Rng;
use std::ops::Range;

/// A duration, or the time since the start of the run.
pub type Micros = u64;
/// One millisecond.
pub const MS: Micros = 1000;
/// One second.
pub const SECOND: Micros = 1000 * MS;
/// A time that no run reaches.
pub(crate) const NEVER: Micros = Micros::MAX;

/// The checkers' allowance for clock drift, in percent. No simulated clock drifts by more than 2%.
const DRIFT_MARGIN: u64 = 3;
/// The readings of clocks at the start of a run. The range is arbitrary, but wide enough that code
/// which compares the readings of two hosts fails.
const ORIGINS: Range<u64> = SECOND..100_000 * SECOND;

/// A monotonic clock with its own origin and rate.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    origin: u64,
    ticks_per_second: u64,
}

impl Clock {
    /// Returns a clock that is fast or slow by at most `drift_ppm` microseconds per second.
    pub(crate) fn random(rng: &mut Rng, drift_ppm: u64) -> Self {
        Self {
            origin: rng.u64(ORIGINS),
            ticks_per_second: rng.u64(SECOND - drift_ppm..=SECOND + drift_ppm),
        }
    }

    /// Returns the clock's reading at the simulated time `now`.
    pub(crate) fn read(self, now: Micros) -> u64 {
        self.origin + now * self.ticks_per_second / SECOND
    }

    /// Returns the first simulated time at which the clock shows at least `reading`.
    pub(crate) fn time_of(self, reading: u64) -> Micros {
        let ticks = reading.saturating_sub(self.origin);
        ticks.saturating_mul(SECOND).div_ceil(self.ticks_per_second)
    }
}

/// Shortens a duration by more than any clock can drift during it.
pub(crate) fn minus_drift(duration: Micros) -> Micros {
    duration * (100 - DRIFT_MARGIN) / 100
}

/// Lengthens a duration by more than any clock can drift during it.
pub(crate) fn plus_drift(duration: Micros) -> Micros {
    duration * (100 + DRIFT_MARGIN) / 100
}

pub(crate) fn seconds(time: Micros) -> f64 {
    time as f64 / SECOND as f64
}
