//! Time, as supplied by the driver.

use fairlock_protocol::Millis;

/// Microseconds on a monotonic clock that includes system suspend. Only meaningful within a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl Time {
    /// A deadline that has always expired, for work that is left over from the previous step.
    pub const IMMEDIATELY: Time = Time(0);

    /// A deadline that never expires.
    pub const NEVER: Time = Time(u64::MAX);

    /// Adds `duration`, saturating at [`NEVER`](Self::NEVER).
    #[must_use]
    pub const fn after(self, duration: Millis) -> Time {
        Time(self.0.saturating_add(duration.0.saturating_mul(1000)))
    }

    /// Returns the time elapsed since `earlier`, rounded up, or zero if that is in the future.
    #[must_use]
    pub const fn since(self, earlier: Time) -> Millis {
        Millis(self.0.saturating_sub(earlier.0).div_ceil(1000))
    }
}

/// A reading of both clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Now {
    /// The monotonic time, which all deadlines use.
    pub time: Time,
    /// Seconds since 2026-01-01 UTC, or 0 if the wall clock is implausible. It is also the lower
    /// bound for the number of a new term.
    pub wall: u32,
}
