//! CPU, memory and file descriptor usage of this process.

/// A field is `None` if the operating system does not report it.
#[derive(Debug, Default)]
pub(crate) struct ProcessStats {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) virtual_bytes: Option<u64>,
    pub(crate) open_fds: Option<u64>,
    pub(crate) max_fds: Option<u64>,
}

impl ProcessStats {
    #[cfg(unix)]
    pub(crate) fn read() -> ProcessStats {
        use rustix::process::{Resource, getrlimit};
        use rustix::time::{ClockId, clock_gettime};

        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let (resident_bytes, virtual_bytes) = memory().unzip();
        ProcessStats {
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            resident_bytes,
            virtual_bytes,
            open_fds: fairlock::__internal::server::open_files(),
            max_fds: getrlimit(Resource::Nofile).current,
        }
    }

    #[cfg(windows)]
    pub(crate) fn read() -> ProcessStats {
        use win32job::utils::{get_current_process, get_process_memory_info};
        use windows_sys::Win32::Foundation::{FILETIME, HANDLE};
        use windows_sys::Win32::System::Threading::GetProcessTimes;

        let process = get_current_process();
        let [created, exited, kernel, user] = &mut [FILETIME::default(); 4];
        // SAFETY: the call only writes to the four times.
        unsafe { GetProcessTimes(process as HANDLE, created, exited, kernel, user) };

        let ticks =
            |time: &FILETIME| u64::from(time.dwHighDateTime) << 32 | u64::from(time.dwLowDateTime);
        let memory = get_process_memory_info(process).ok();
        ProcessStats {
            // A tick is 100 nanoseconds.
            cpu_seconds: (ticks(kernel) + ticks(user)) as f64 / 1e7,
            resident_bytes: memory.map(|memory| memory.working_set_size as u64),
            ..ProcessStats::default()
        }
    }
}

/// Returns the resident and virtual size in bytes.
#[cfg(all(unix, not(target_os = "macos")))]
fn memory() -> Option<(u64, u64)> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let bytes = |name| {
        let rest = status.lines().find_map(|line| line.strip_prefix(name))?;
        let number: u64 = rest.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(number * 1024)
    };
    bytes("VmRSS:").zip(bytes("VmSize:"))
}

/// Returns the resident and virtual size in bytes.
#[cfg(target_os = "macos")]
fn memory() -> Option<(u64, u64)> {
    let size = size_of::<libc::proc_taskinfo>() as i32;
    // SAFETY: all zeros is a valid `proc_taskinfo`, and the call writes at most `size` bytes to it.
    unsafe {
        let mut info: libc::proc_taskinfo = std::mem::zeroed();
        let buffer = (&raw mut info).cast();
        let written = libc::proc_pidinfo(libc::getpid(), libc::PROC_PIDTASKINFO, 0, buffer, size);
        (written == size).then_some((info.pti_resident_size, info.pti_virtual_size))
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn reads_plausible_values() {
        let before = ProcessStats::read();
        let files: Vec<_> = (0..10)
            .map(|_| std::fs::File::open("/dev/null").expect("exists"))
            .collect();
        let after = ProcessStats::read();

        assert!(after.cpu_seconds >= before.cpu_seconds && after.cpu_seconds < 1e6);
        assert!(after.resident_bytes.is_some_and(|bytes| bytes > 100_000));
        assert!(after.virtual_bytes >= after.resident_bytes);
        // Only a lower bound: other tests open and close files concurrently.
        assert!(after.open_fds >= Some(files.len() as u64));
        assert!(after.max_fds >= after.open_fds);
    }
}
