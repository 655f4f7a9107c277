//! Reads the process table.

pub(super) use imp::{adopt_orphans, all, descendants, is_runnable, lacks_children, parent};

#[cfg(not(target_os = "macos"))]
mod imp {
    use nix::unistd::{Pid, getpid};
    use std::os::unix::fs::MetadataExt;
    use std::{fs, io};

    /// [`descendants`] gives up at a process with about this many threads. Each thread has its own
    /// list of children, so reading them all would be slow.
    const MAX_THREADS: u64 = 256;

    /// Makes this process the parent of its orphaned descendants, so that they can still be found.
    pub(crate) fn adopt_orphans() -> io::Result<()> {
        if fs::read_link("/proc/self").ok() != Some(getpid().to_string().into()) {
            return Err(io::Error::other(
                "/proc is not mounted for this PID namespace",
            ));
        }

        // QEMU's user mode may not support this. Orphans then leave the job, and `run` warns.
        #[cfg(target_os = "linux")]
        let _ = nix::sys::prctl::set_child_subreaper(true);
        Ok(())
    }

    /// Returns true if this process certainly has no children, and therefore no descendants. A
    /// zombie counts as a child, and is not reaped. Unlike a scan, this check is atomic.
    pub(crate) fn lacks_children() -> bool {
        #[cfg(target_os = "linux")]
        {
            use nix::errno::Errno;
            use nix::sys::wait::{Id, WaitPidFlag as Flag, waitid};

            // `__WALL` includes the children that do not send SIGCHLD when they exit.
            let flags = Flag::WEXITED | Flag::WNOHANG | Flag::WNOWAIT | Flag::__WALL;
            waitid(Id::All, flags) == Err(Errno::ECHILD)
        }
        #[cfg(not(target_os = "linux"))]
        false
    }

    pub(crate) fn all() -> io::Result<Vec<Pid>> {
        numbered_entries("/proc")
    }

    /// Lists the descendants of this process, or returns `None` if there is no fast way to do so.
    /// It can miss a process whose parent exits meanwhile.
    pub(crate) fn descendants() -> Option<Vec<Pid>> {
        fs::metadata("/proc/thread-self/children").ok()?;

        let mut descendants = Vec::new();
        let mut unvisited = children(getpid()).ok()?;
        while let Some(pid) = unvisited.pop() {
            // The link count of the `task` directory grows by one with each thread, so it estimates
            // their number without listing them.
            let threads = fs::metadata(format!("/proc/{pid}/task"));
            if threads.is_ok_and(|threads| threads.nlink() > MAX_THREADS) {
                return None;
            }

            descendants.push(pid);
            unvisited.extend(children(pid).ok()?);
        }
        Some(descendants)
    }

    fn children(pid: Pid) -> io::Result<Vec<Pid>> {
        let mut children = Vec::new();
        for thread in or_empty(numbered_entries(&format!("/proc/{pid}/task")))? {
            let path = format!("/proc/{pid}/task/{thread}/children");
            let list = or_empty(fs::read_to_string(path))?;
            children.extend(list.split(' ').flat_map(str::parse).map(Pid::from_raw));
        }
        Ok(children)
    }

    /// Treats a file as empty if its process is gone, or the `hidepid` option of /proc hides it.
    fn or_empty<T: Default>(contents: io::Result<T>) -> io::Result<T> {
        contents.or_else(|error| match error.raw_os_error() {
            Some(libc::ENOENT | libc::ESRCH | libc::EACCES | libc::EPERM) => Ok(T::default()),
            _ => Err(error),
        })
    }

    fn numbered_entries(directory: &str) -> io::Result<Vec<Pid>> {
        let mut pids = Vec::new();
        for entry in fs::read_dir(directory)? {
            let name = entry?.file_name();
            let pid = name.to_str().and_then(|name| name.parse().ok());
            pids.extend(pid.map(Pid::from_raw));
        }
        Ok(pids)
    }

    /// Returns the parent of a process and whether the process is a zombie, or `None` if the
    /// process is gone or hidden.
    pub(crate) fn parent(pid: Pid) -> io::Result<Option<(Pid, bool)>> {
        let stat = or_empty(fs::read(format!("/proc/{pid}/stat")))?;
        Ok(parse_stat(&stat).map(|(parent, state)| (parent, state == "Z")))
    }

    /// Returns whether a process is running or waiting for a CPU.
    pub(crate) fn is_runnable(pid: Pid) -> bool {
        let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
        parse_stat(&stat).is_some_and(|(_, state)| state == "R")
    }

    fn parse_stat(stat: &[u8]) -> Option<(Pid, &str)> {
        // The format is `pid (name) state parent ...`, and the name can contain any byte.
        let fields = stat.rsplit(|byte| *byte == b')').next()?;
        let mut fields = str::from_utf8(fields).ok()?.split_whitespace();
        let state = fields.next()?;
        let parent = fields.next()?.parse().ok()?;
        Some((Pid::from_raw(parent), state))
    }
}

#[cfg(target_os = "macos")]
mod imp {
    use nix::unistd::Pid;
    use std::{io, mem};

    /// The range of pids on macOS.
    const MAX_PROCESSES: usize = 100_000;

    /// macOS has no subreapers.
    pub(crate) fn adopt_orphans() -> io::Result<()> {
        Ok(())
    }

    /// Returns false, because the job can have orphans even if this process has no children.
    pub(crate) fn lacks_children() -> bool {
        false
    }

    /// Returns `None`, so that the caller examines all processes. A walk down from this process
    /// would miss the orphans, which become children of PID 1.
    pub(crate) fn descendants() -> Option<Vec<Pid>> {
        None
    }

    pub(crate) fn all() -> io::Result<Vec<Pid>> {
        let mut pids = vec![0_i32; MAX_PROCESSES];
        let size = size_of_val(pids.as_slice()) as i32;
        // SAFETY: the buffer has `size` bytes.
        let count = unsafe { libc::proc_listallpids(pids.as_mut_ptr().cast(), size) };
        if count <= 0 {
            return Err(io::Error::last_os_error());
        }

        pids.truncate(count as usize);
        pids.retain(|pid| *pid > 0);
        Ok(pids.into_iter().map(Pid::from_raw).collect())
    }

    /// Returns false, so that callers do not wait. macOS reports even sleeping processes as
    /// running.
    pub(crate) fn is_runnable(_: Pid) -> bool {
        false
    }

    /// Returns the parent of a process, or `None` if the process is gone or a zombie. The flag that
    /// marks a zombie on other systems is therefore always false.
    pub(crate) fn parent(pid: Pid) -> io::Result<Option<(Pid, bool)>> {
        // SAFETY: all zeros is a valid value of this structure.
        let mut info: libc::proc_bsdshortinfo = unsafe { mem::zeroed() };
        let flavor = libc::PROC_PIDT_SHORTBSDINFO;
        let size = size_of_val(&info) as i32;
        // SAFETY: the buffer has `size` bytes.
        let written =
            unsafe { libc::proc_pidinfo(pid.as_raw(), flavor, 0, (&raw mut info).cast(), size) };
        Ok((written == size).then(|| (Pid::from_raw(info.pbsi_ppid.cast_signed()), false)))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use nix::unistd::{Pid, getppid};
    use std::io::{BufRead, BufReader};
    use std::path::Path;
    use std::process::{Command, Stdio};

    #[test]
    fn scan_finds_grandchildren_and_skips_the_rest_of_the_host() {
        // The inner shell prints its pid and then waits for input. The trailing `true` keeps the
        // outer shell from replacing itself with the inner one.
        let mut child = Command::new("sh")
            .args(["-c", "sh -c 'echo $$; read line'; true"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let grandchild = Pid::from_raw(lines.next().unwrap().unwrap().parse().unwrap());

        let found = super::descendants();
        // `wait` closes standard input, which ends both shells.
        child.wait().unwrap();

        let is_supported = Path::new("/proc/thread-self/children").exists();
        assert_eq!(found.is_some(), is_supported);
        if let Some(found) = found {
            assert!(found.contains(&grandchild));
            assert!(!found.contains(&getppid()));
        }
    }
}
