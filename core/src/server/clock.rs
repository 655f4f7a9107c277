//! Reads the clocks for the node.

use crate::sys;
use fairlock_engine::time::{Now, Time};
use fairlock_protocol::limits::TIME_MAX_MS;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// 2026-01-01 UTC, in Unix seconds. Terms follow the seconds since then (Fencing tokens 3 in
/// `docs/semantics.md`).
const TERM_EPOCH: u64 = 1_767_225_600;
/// 2090-01-01 UTC, in Unix seconds. A wall clock past this date is implausible and is ignored.
/// Terms never decrease, so following such a clock would use up the remaining terms.
const YEAR_2090: u64 = 3_786_912_000;
/// The offset that is added to the system's monotonic clock.
///
/// That clock may start at zero when the machine boots, and a [`Time`] cannot be negative. But a
/// recovered lock's minimum hold time may have started before the boot. The offset leaves room for
/// such a start, up to the longest possible hold time.
const ORIGIN_MICROS: u64 = TIME_MAX_MS * 1000;

/// Reads the monotonic clock.
pub(super) fn time() -> Time {
    Time(ORIGIN_MICROS + sys::clock::now())
}

/// Converts a [`Time`] to the microseconds of `sys::clock::now`, which timers use. This undoes the
/// offset that [`time`] adds.
pub(super) fn to_system(time: Time) -> u64 {
    time.0.saturating_sub(ORIGIN_MICROS)
}

/// Reads the monotonic clock and the wall clock. A wall clock before [`TERM_EPOCH`] or past
/// [`YEAR_2090`] reads as zero.
pub(super) fn now() -> Now {
    Now {
        wall: wall_seconds(unix_time()).unwrap_or(0),
        time: time(),
    }
}

/// Updates an earlier reading, more cheaply than [`now`].
///
/// The monotonic clock is read every time. The node uses only whole seconds of the wall clock, so
/// that clock is read again only if the monotonic clock has moved on to another millisecond.
pub(super) fn refresh(reading: &mut Now) {
    let time = time();
    if time.0 / 1000 == reading.time.0 / 1000 {
        reading.time = time;
    } else {
        *reading = now();
    }
}

/// Returns whether the wall clock is before [`YEAR_2090`].
pub(super) fn is_wall_clock_plausible() -> bool {
    wall_seconds(unix_time()).is_some()
}

/// Returns the value at which the token counter of each term starts. Raft mode ignores it.
///
/// A node that has lost its term file may reuse a term, and would repeat its tokens if the counter
/// always started at zero. So the start is derived from the fraction of the current second, which
/// makes a repetition unlikely. It lies in the lower half of the counter's range, which leaves at
/// least the upper half for the term's tokens.
pub(super) fn first_token_counter() -> u32 {
    /// The width of the counter in a token. It must match `NODE_SHIFT` in the engine.
    const COUNTER_BITS: u32 = 28;
    const HALF_OF_RANGE: u64 = (1 << COUNTER_BITS) / 2;
    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    let nanos = u64::from(unix_time().subsec_nanos());
    (nanos * HALF_OF_RANGE / NANOS_PER_SECOND) as u32
}

pub(super) fn unix_time() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Returns the seconds since [`TERM_EPOCH`], or `None` if the time is implausibly late.
fn wall_seconds(unix_time: Duration) -> Option<u32> {
    let seconds = unix_time.as_secs();
    (seconds < YEAR_2090).then(|| seconds.saturating_sub(TERM_EPOCH) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_reaches_back_before_boot() {
        assert!(time().0 >= TIME_MAX_MS * 1000);
    }

    #[test]
    fn wall_clock_range() {
        let at = |seconds| wall_seconds(Duration::from_secs(seconds));
        assert_eq!(at(0), Some(0));
        assert_eq!(at(TERM_EPOCH + 5), Some(5));
        assert!(at(YEAR_2090 - 1).unwrap() <= fairlock_engine::locks::MAX_TERM);
        assert_eq!(at(YEAR_2090), None);
    }
}
