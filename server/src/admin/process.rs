//! CPU, memory and file descriptor usage of this process.

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::os::unix::fs::MetadataExt;

/// A field is `None` if the operating system does not report it.
#[derive(Debug, Default)]
pub(super) struct ProcessStats {
    pub(super) cpu_seconds: f64,
    pub(super) resident_bytes: Option<u64>,
    pub(super) virtual_bytes: Option<u64>,
    pub(super) open_fds: Option<u64>,
    pub(super) max_fds: Option<u64>,
}

impl ProcessStats {
    pub(super) fn read() -> ProcessStats {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        ProcessStats {
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            resident_bytes: status_bytes(&status, "VmRSS:"),
            virtual_bytes: status_bytes(&status, "VmSize:"),
            open_fds: count_fds(),
            max_fds: getrlimit(Resource::Nofile).current,
        }
    }
}

fn status_bytes(status: &str, name: &str) -> Option<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(name))?;
    let number: u64 = rest.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(number * 1024)
}

/// Recent kernels report the count as the directory's size. Older ones need a listing.
fn count_fds() -> Option<u64> {
    match fs::metadata("/proc/self/fd").map(|metadata| metadata.size()) {
        Ok(0) | Err(_) => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        Ok(count) => Some(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_plausible_values() {
        let before = ProcessStats::read();
        let files: Vec<_> = (0..10)
            .map(|_| fs::File::open("/dev/null").expect("exists"))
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
