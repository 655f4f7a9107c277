//! Reads the clocks for the node.

use crate::sys;
use fairlock_engine::time::{Now, Time};
use fairlock_protocol::limits::TIME_MAX_MS;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// 2026-01-01 UTC, in Unix seconds.
const TERM_EPOCH: u64 = 1_767_225_600;
/// Later wall clock readings are ignored, because they would exhaust the terms.
const YEAR_2090: u64 = 3_786_912_000;
/// Lets recovery represent the start of a minimum hold time from before the machine booted.
const ORIGIN_MICROS: u64 = TIME_MAX_MS * 1000;

/// Reads the monotonic clock.
pub(super) fn time() -> Time {
    Time(ORIGIN_MICROS + sys::clock::now())
}

/// Converts to the clock that timers use.
pub(super) fn to_system(time: Time) -> u64 {
    time.0.saturating_sub(ORIGIN_MICROS)
}

/// Reads the monotonic clock and the wall clock. An implausible wall clock reads as zero.
pub(super) fn now() -> Now {
    Now {
        wall: wall_seconds(unix_time()).unwrap_or(0),
        time: time(),
    }
}

/// Updates an earlier reading. The wall clock counts seconds, so it is read once per millisecond.
pub(super) fn refresh(reading: &mut Now) {
    let time = time();
    if time.0 / 1000 == reading.time.0 / 1000 {
        reading.time = time;
    } else {
        *reading = now();
    }
}

pub(super) fn is_wall_clock_plausible() -> bool {
    wall_seconds(unix_time()).is_some()
}

/// Maps the fraction of the current second to the lower half of the token counter, so that a node
/// that reuses a term after losing its term file is unlikely to repeat tokens.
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
