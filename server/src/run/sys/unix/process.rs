//! Spawns and reaps the command's process group.

use super::terminal::Terminal;
use super::watchdog::{Instruction, Pipe};
use crate::run::state::Exited;
use crate::sys::signal;
use nix::sys::signal::SigSet;
use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions, getpgrp, getpid, getppid, test_kill_process_group, wait};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

pub(super) struct SpawnOptions {
    /// The terminal, if this process's group is in its foreground.
    pub(super) terminal: Option<Terminal>,
    /// The pipe on which the child reports its process group to the watchdog.
    pub(super) watchdog: Option<Pipe>,
    /// The signal mask that `run` inherited, to be restored in the child.
    pub(super) blocked: SigSet,
}

/// Spawns the command in a new process group and returns its pid, which is also the group id.
///
/// Call this on the main thread: the parent-death signal fires when the spawning thread exits.
pub(super) fn spawn(mut command: Command, options: SpawnOptions) -> io::Result<Pid> {
    // Adopt orphaned descendants in order to reap them.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(getpid().into());
    command.process_group(0);
    let parent = getpid();
    let supervisor = getpgrp();
    let (terminal, watchdog, signals) = (options.terminal, options.watchdog, options.blocked);
    let prepare = move || {
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        if getppid() != Some(parent) {
            // The parent exited before the parent-death signal was armed.
            return Err(Errno::SRCH.into());
        }
        // An inherited handler would discard a signal that arrives before exec.
        super::SIGNALS.into_iter().for_each(signal::remove_handler);
        let group = getpid();
        if let Some(watchdog) = &watchdog {
            watchdog.send(Instruction::Group { group, supervisor });
        }
        // SIGTTOU is still blocked here, as `tcsetpgrp` requires in a background process.
        if let Some(terminal) = &terminal {
            terminal.set_foreground(group);
        }
        signals.thread_set_mask()?;
        Ok(())
    };
    // SAFETY: `prepare` makes only async-signal-safe system calls (prctl, getppid, getpid, write,
    // sigaction, sigprocmask, ioctl). It neither allocates nor takes locks.
    unsafe {
        command.pre_exec(prepare);
    }
    let child = command.spawn()?;
    // `next_change` reaps the child.
    i32::try_from(child.id())
        .ok()
        .and_then(Pid::from_raw)
        .ok_or_else(|| io::Error::from(Errno::SRCH))
}

/// Whether the group has no members. EPERM means that it still has one.
pub(super) fn is_empty(group: Pid) -> bool {
    test_kill_process_group(group) == Err(Errno::SRCH)
}

/// A state change of a child process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Exited(Exited),
    Stopped(i32),
    Continued,
}

/// Returns the next state change of any child, without blocking.
pub(super) fn next_change() -> Option<(Pid, Change)> {
    loop {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
        let (pid, status) = match wait(options) {
            Ok(changed) => changed?,
            Err(Errno::INTR) => continue,
            Err(_) => return None,
        };
        let change = if let Some(code) = status.exit_status() {
            Change::Exited(Exited::Exit(u8::try_from(code & 0xFF).unwrap_or(u8::MAX)))
        } else if let Some(signal) = status.terminating_signal() {
            Change::Exited(Exited::Signal(signal))
        } else if let Some(signal) = status.stopping_signal() {
            Change::Stopped(signal)
        } else {
            Change::Continued
        };
        return Some((pid, change));
    }
}
