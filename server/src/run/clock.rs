//! The clock for lease deadlines.

use super::state::Time;
use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot, including time spent in system suspend.
pub(super) fn now() -> Time {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Time(seconds * 1_000_000 + nanos / 1000)
}
