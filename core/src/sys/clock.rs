//! A monotonic clock that keeps counting while the machine is suspended.
//!
//! `std::time::Instant` stops during suspend on Linux and macOS. A client that used it would
//! still consider a lock held after resuming, although the server has expired the lease.

/// Returns microseconds since an unspecified starting point.
#[cfg(unix)]
pub fn now() -> u64 {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(any(target_os = "linux", target_os = "android"))]
    let time = clock_gettime(ClockId::Boottime);
    // Unlike on Linux, `CLOCK_MONOTONIC` includes suspend on macOS.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let time = clock_gettime(ClockId::Monotonic);

    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

/// Returns microseconds since an unspecified starting point.
#[cfg(windows)]
pub fn now() -> u64 {
    use std::sync::LazyLock;
    use std::time::Instant;

    // `Instant` uses `QueryPerformanceCounter`, which includes standby and hibernation.
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}
