//! Reads the process table.

pub(super) use imp::{adopt_orphans, all, is_runnable, parent};

#[cfg(not(target_os = "macos"))]
mod imp {
    use nix::unistd::{Pid, getpid};
    use std::{fs, io};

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

    pub(crate) fn all() -> io::Result<Vec<Pid>> {
        let mut pids = Vec::new();
        for entry in fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let pid = name.to_str().and_then(|name| name.parse().ok());
            pids.extend(pid.map(Pid::from_raw));
        }
        Ok(pids)
    }

    /// Returns the parent of a process and whether the process is a zombie, or `None` if the
    /// process is gone or the `hidepid` option of /proc hides it.
    pub(crate) fn parent(pid: Pid) -> io::Result<Option<(Pid, bool)>> {
        match fs::read(format!("/proc/{pid}/stat")) {
            Ok(stat) => Ok(parse_stat(&stat).map(|(parent, state)| (parent, state == "Z"))),
            Err(error) => match error.raw_os_error() {
                Some(libc::ENOENT | libc::ESRCH | libc::EACCES | libc::EPERM) => Ok(None),
                _ => Err(error),
            },
        }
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
        Some((Pid::from_raw(fields.next()?.parse().ok()?), state))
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

    /// macOS reports sleeping processes as running, so its state is of no use here.
    pub(crate) fn is_runnable(_: Pid) -> bool {
        false
    }

    /// Returns `None` for a zombie too.
    pub(crate) fn parent(pid: Pid) -> io::Result<Option<(Pid, bool)>> {
        // SAFETY: all zeros is a valid value of this structure.
        let mut info: libc::proc_bsdshortinfo = unsafe { mem::zeroed() };
        let (flavor, size) = (libc::PROC_PIDT_SHORTBSDINFO, size_of_val(&info) as i32);
        // SAFETY: the buffer has `size` bytes.
        let written =
            unsafe { libc::proc_pidinfo(pid.as_raw(), flavor, 0, (&raw mut info).cast(), size) };
        Ok((written == size).then(|| (Pid::from_raw(info.pbsi_ppid.cast_signed()), false)))
    }
}
