//! The amount of memory that this process may use.

use std::fs;
use std::path::Path;

/// Returns the cgroup's limit or the physical memory, whichever is lower, if either is known.
pub(crate) fn available() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(&groups, Path::new("/sys/fs/cgroup"));
    limit.into_iter().chain(physical()).min()
}

/// Returns the lowest limit of the listed groups and their ancestors. A container may see only its
/// own group, mounted at `root`, so missing directories are skipped.
fn cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
    groups
        .lines()
        .filter_map(|line| group_limit(line, root))
        .min()
}

/// Returns the lowest limit for one line of `/proc/self/cgroup`, which is `id:controllers:/group`.
fn group_limit(line: &str, root: &Path) -> Option<u64> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(":/")?;
    let (mount, file) = match controllers {
        // Version 2 lists no controllers.
        "" => ("", "memory.max"),
        "memory" => ("memory", "memory.limit_in_bytes"),
        _ => return None,
    };

    let read = |group| fs::read_to_string(root.join(mount).join(group).join(file)).ok();
    // A group without a limit contains `max`, which fails to parse and is skipped. In version 1 it
    // contains a huge number instead, which any real limit undercuts.
    let limits = Path::new(group).ancestors().filter_map(read);
    limits.filter_map(|text| text.trim().parse().ok()).min()
}

#[cfg(unix)]
fn physical() -> Option<u64> {
    // SAFETY: `sysconf` has no preconditions.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    Some(u64::try_from(pages).ok()? * rustix::param::page_size() as u64)
}

#[cfg(windows)]
fn physical() -> Option<u64> {
    use windows_sys::Win32::System::SystemInformation::{GlobalMemoryStatusEx, MEMORYSTATUSEX};

    let mut status = MEMORYSTATUSEX {
        dwLength: size_of::<MEMORYSTATUSEX>() as u32,
        ..MEMORYSTATUSEX::default()
    };
    // SAFETY: `status` is writable, and `dwLength` is its size.
    let succeeded = unsafe { GlobalMemoryStatusEx(&mut status) } != 0;
    succeeded.then_some(status.ullTotalPhys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlock_test_support::TempDir;

    #[test]
    fn finds_lowest_cgroup_limit() {
        let root = TempDir::new("cgroup");
        for directory in ["pod/app", "memory"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        root.write("pod/memory.max", "2000\n");
        root.write("pod/app/memory.max", "max\n");
        root.write("memory/memory.limit_in_bytes", "1000\n");

        // Each case is the content of `/proc/self/cgroup`.
        for (groups, limit) in [
            // Version 2: the group has no limit, but its parent has.
            ("0::/pod/app\n", Some(2000)),
            ("0::/\n", None),
            // Version 1, in a container that sees its own group at the root of the mount.
            ("5:cpu:/pod\n4:memory:/docker/hidden\n0::/\n", Some(1000)),
        ] {
            assert_eq!(cgroup_limit(groups, root.path()), limit, "{groups}");
        }

        // The real host has more than 1 MiB.
        assert!(available().is_some_and(|bytes| bytes > 1 << 20));
    }
}
