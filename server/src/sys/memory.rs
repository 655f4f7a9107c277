//! Returns freed memory to the operating system.
//!
//! By default glibc shrinks the heap only from the top, so a server would stay at its peak size. A
//! low mmap threshold makes it unmap lock table blocks when they are freed. For smaller
//! allocations, a background thread calls `malloc_trim` after the process has grown.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) use glibc::enable_trimming;

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn enable_trimming() {}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    use std::time::{Duration, Instant};

    const MMAP_THRESHOLD: libc::c_int = 32 << 10;
    const CHECK_INTERVAL: Duration = Duration::from_secs(5);
    /// Trim when growth exceeds both this many bytes and `1 / GROWTH_DIVISOR` of the resident size.
    const MIN_GROWTH: u64 = 2 << 20;
    const GROWTH_DIVISOR: u64 = 8;
    /// `malloc_trim` blocks allocation, so sleep this many times as long as the last call took.
    const BACKOFF_FACTOR: u32 = 1000;

    /// Must be called before other threads start.
    pub(crate) fn enable_trimming() {
        // SAFETY: `mallopt` only sets an allocator parameter, and no other thread is running.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        }
        // Trimming is best effort.
        let _ = std::thread::Builder::new()
            .name("memory".into())
            .stack_size(64 << 10)
            .spawn(trim_loop);
    }

    fn trim_loop() {
        let Some(mut baseline) = resident() else {
            return;
        };
        let mut delay = CHECK_INTERVAL;
        loop {
            std::thread::sleep(delay);
            delay = CHECK_INTERVAL;
            let Some(now) = resident() else { return };
            baseline = baseline.min(now);
            if now - baseline > MIN_GROWTH.max(now / GROWTH_DIVISOR) {
                let start = Instant::now();
                // SAFETY: `malloc_trim` is thread-safe and releases only unused pages.
                unsafe {
                    libc::malloc_trim(0);
                }
                delay = delay.max(start.elapsed() * BACKOFF_FACTOR);
                baseline = resident().unwrap_or(now);
            }
        }
    }

    /// Resident anonymous memory, in bytes.
    fn resident() -> Option<u64> {
        let pages = std::fs::read_to_string("/proc/self/statm").ok()?;
        let mut pages = pages.split(' ').skip(1).map(str::parse::<u64>);
        let (total, shared) = (pages.next()?.ok()?, pages.next()?.ok()?);
        Some(total.saturating_sub(shared) * rustix::param::page_size() as u64)
    }
}
