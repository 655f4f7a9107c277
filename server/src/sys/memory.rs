//! Returns freed memory to the operating system.
//!
//! By default glibc shrinks the heap only from the top, so a server would stay at its peak size. A
//! low mmap threshold makes it unmap lock table blocks when they are freed. For smaller
//! allocations, a background thread calls `malloc_trim` after the process has grown, after the lock
//! table has shrunk, and when the node becomes quiet.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) use glibc::{configure_allocator, start_trimming};

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn configure_allocator() {}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn start_trimming(_: impl Fn() -> Option<u64>) {}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    use rustix::time::{ClockId, clock_gettime};
    use std::time::{Duration, Instant};

    const MMAP_THRESHOLD: libc::c_int = 32 << 10;
    const CHECK_INTERVAL: Duration = Duration::from_secs(5);

    /// Trim when growth exceeds both this many bytes and `1 / GROWTH_DIVISOR` of the resident size.
    const MIN_GROWTH: u64 = 2 << 20;
    const GROWTH_DIVISOR: u64 = 8;

    /// Trim when the table has lost half of its size, and at least this many bytes.
    const MIN_SHRINKAGE: u64 = 8 << 20;
    /// The delay of a second trim after the table has shrunk. The first trim is incomplete, because
    /// the Raft log holds the deleted locks until its next compaction. Waiting for the node to
    /// become quiet is not enough, because it never does under background load.
    const SECOND_TRIM_DELAY: Duration = Duration::from_secs(20);

    /// The node is quiet if it uses less CPU time than this between two checks.
    const QUIET_CPU_TIME: Duration = Duration::from_millis(100);

    /// `malloc_trim` blocks allocation, so its share of the time is limited. After a call, growth
    /// triggers no further trim for this multiple of the call's duration.
    const BACKOFF_FACTOR: u32 = 1000;

    /// Must be called before other threads start.
    pub(crate) fn configure_allocator() {
        // SAFETY: `mallopt` only sets an allocator parameter, and no other thread is running.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        }
    }

    /// Starts the thread that trims the heap. `table_bytes` returns the size of the lock table: the
    /// memory that counts towards `max_memory`.
    pub(crate) fn start_trimming(table_bytes: impl Fn() -> Option<u64> + Send + 'static) {
        // Trimming is best effort.
        let _ = std::thread::Builder::new()
            .name("memory".into())
            .spawn(move || {
                let Some(mut trimmer) = Trimmer::new() else {
                    return;
                };
                loop {
                    std::thread::sleep(CHECK_INTERVAL);
                    if trimmer.check(&table_bytes).is_none() {
                        return;
                    }
                }
            });
    }

    /// Decides when to trim the heap. `new` and `check` return `None` if a measurement fails.
    struct Trimmer {
        /// The smallest resident size since the last trim.
        min_resident: u64,
        /// The largest size of the lock table since the last trim.
        max_table: u64,
        was_busy: bool,
        last_cpu_time: Duration,
        /// Until this time, growth triggers no trim.
        backoff_end: Instant,
        second_trim_at: Option<Instant>,
    }

    impl Trimmer {
        fn new() -> Option<Trimmer> {
            Some(Trimmer {
                min_resident: resident()?,
                max_table: 0,
                // Recovery has just freed the buffers of the files that it read. Start out as busy,
                // so that the first quiet interval triggers a trim.
                was_busy: true,
                last_cpu_time: cpu_time()?,
                backoff_end: Instant::now(),
                second_trim_at: None,
            })
        }

        /// Measures the process, and trims the heap if there is a reason to.
        fn check(&mut self, table_bytes: impl Fn() -> Option<u64>) -> Option<()> {
            let size = resident()?;
            let table = table_bytes().unwrap_or(0);
            let now = Instant::now();
            let is_busy = cpu_time()? - self.last_cpu_time >= QUIET_CPU_TIME;

            let due_to_growth = self.observe_resident(size, now);
            let due_to_shrinkage = self.observe_table(table, now);
            let became_quiet = self.was_busy && !is_busy;
            if due_to_growth || due_to_shrinkage || became_quiet {
                // SAFETY: `malloc_trim` is thread-safe and releases only unused pages.
                unsafe {
                    libc::malloc_trim(0);
                }
                self.backoff_end = now + now.elapsed() * BACKOFF_FACTOR;
                self.min_resident = resident()?;
                self.max_table = table;
            }

            // Read the CPU time again, so that the trim itself does not make the node look busy.
            self.last_cpu_time = cpu_time()?;
            self.was_busy = is_busy;
            Some(())
        }

        /// Records the resident size, and returns whether its growth calls for a trim.
        fn observe_resident(&mut self, size: u64, now: Instant) -> bool {
            self.min_resident = self.min_resident.min(size);
            let grew = size - self.min_resident > MIN_GROWTH.max(size / GROWTH_DIVISOR);
            grew && now >= self.backoff_end
        }

        /// Records the table's size, and returns whether the first or second trim after a shrinkage
        /// is due.
        fn observe_table(&mut self, size: u64, now: Instant) -> bool {
            self.max_table = self.max_table.max(size);
            if self.max_table - size > MIN_SHRINKAGE.max(size) {
                self.second_trim_at = Some(now + SECOND_TRIM_DELAY);
                return true;
            }
            self.second_trim_at.take_if(|time| *time <= now).is_some()
        }
    }

    fn cpu_time() -> Option<Duration> {
        clock_gettime(ClockId::ProcessCPUTime).try_into().ok()
    }

    /// Resident anonymous memory, in bytes.
    fn resident() -> Option<u64> {
        let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
        // The second and third fields count the resident pages and the shared ones among them.
        let mut pages = statm.split(' ').skip(1).map(str::parse::<u64>);
        let total = pages.next()?.ok()?;
        let shared = pages.next()?.ok()?;
        Some(total.saturating_sub(shared) * rustix::param::page_size() as u64)
    }
}
