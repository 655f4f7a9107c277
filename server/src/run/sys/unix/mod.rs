//! Runs the command in its own process group, so that signals reach its descendants.
//!
//! - [`process`] spawns and reaps the group.
//! - [`terminal`] puts it in the foreground. When it stops, `run` stops too, so that the shell's
//!   job control works. The lease is checked before the command resumes.
//! - [`watchdog`] kills it if `run` dies, or is paused until the lease is about to expire.

mod process;
mod terminal;
pub(super) mod watchdog;

use crate::exit::{Failure, report};
use crate::run::io_failure;
use crate::run::state::{Event, Time};
use crate::sys::signal::{
    self, SIGCHLD, SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGWINCH,
};
use libc::{SIGTTIN, SIGTTOU, SIGUSR1, SIGUSR2};
use nix::sys::signal::{SigSet, SigmaskHow, Signal as NixSignal};
use process::Change;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process_group};
use std::io;
use std::process::Command;
use terminal::Terminal;
use watchdog::{Instruction, Watchdog};

/// The forwarded signals, and SIGCHLD.
const SIGNALS: [i32; 10] = [
    SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGWINCH, SIGTSTP, SIGCONT, SIGCHLD,
];

pub(crate) struct Group {
    /// The command's pid and process group id.
    id: Option<Pid>,
    watchdog: Watchdog,
    terminal: Option<Terminal>,
    /// The signal mask inherited at startup.
    blocked: SigSet,
}

impl Group {
    /// Starts the watchdog. The signals passed to `deliver` must reach [`Group::handle_signal`].
    pub(crate) fn new(deliver: impl Fn(signal::Signal) + Send + 'static) -> Result<Group, Failure> {
        // These would stop `run` while it is in the background.
        let blocked = (NixSignal::SIGTTIN | NixSignal::SIGTTOU)
            .thread_swap_mask(SigmaskHow::SIG_BLOCK)
            .map_err(|errno| io_failure("block signals", &errno.into()))?;
        // If the parent left SIGCHLD ignored, the kernel would discard the command's exit status.
        signal::set_default(SIGCHLD);
        signal::subscribe(&SIGNALS, deliver)?;
        let watchdog = signal::with_all_blocked(Watchdog::start)
            .map_err(|error| io_failure("start the watchdog", &error))?;
        Ok(Group {
            id: None,
            watchdog,
            terminal: Terminal::open(),
            blocked,
        })
    }

    pub(crate) fn spawn(&mut self, command: Command) -> io::Result<()> {
        let terminal = self.terminal.as_ref().filter(|terminal| terminal.is_ours());
        let options = process::SpawnOptions {
            terminal: terminal.and_then(|terminal| terminal.try_clone().ok()),
            watchdog: self.watchdog.pipe().ok(),
            blocked: self.blocked,
        };
        self.id = Some(process::spawn(command, options)?);
        Ok(())
    }

    pub(crate) fn is_started(&self) -> bool {
        self.id.is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.id.is_none_or(process::is_empty)
    }

    /// Converts a signal that `run` received into events.
    pub(crate) fn handle_signal(&mut self, signal: signal::Signal) -> Vec<Event> {
        match signal.number {
            SIGCHLD => self.reap_children(),
            // Do not send the command's own signals back to it.
            _ if self.contains(signal.sender) => Vec::new(),
            number => vec![Event::Signal(number)],
        }
    }

    pub(crate) fn forward(&self, number: i32) {
        match Signal::from_named_raw(number) {
            Some(Signal::CONT) => self.resume(),
            Some(signal) => self.send(signal),
            None => {}
        }
    }

    /// Asks the group to exit.
    pub(crate) fn terminate(&self) {
        self.send(Signal::TERM);
        // A stopped process cannot handle SIGTERM.
        self.send(Signal::CONT);
    }

    pub(crate) fn kill(&self) {
        self.send(Signal::KILL);
    }

    /// Stops the process group of `run` and returns when it is continued. Returns immediately in an
    /// orphaned process group, where the kernel discards SIGTSTP.
    pub(crate) fn suspend_supervisor(&self) {
        self.reclaim_terminal();
        signal::without_handler(SIGTSTP, || {
            // No other thread accepts signals, so the process stops before this call returns.
            let _ = kill_process_group(getpgrp(), Signal::TSTP);
        });
        self.yield_terminal();
    }

    /// Sets when the watchdog terminates and kills the group, replacing earlier deadlines.
    pub(crate) fn set_deadlines(&self, term: Option<Time>, kill: Time) {
        let kill = Some(kill);
        self.watchdog.send(Instruction::Deadlines { term, kill });
    }

    /// Cleans up once the group is empty.
    pub(crate) fn finish(self) {
        self.reclaim_terminal();
        self.watchdog.stop();
    }

    fn resume(&self) {
        self.yield_terminal();
        self.send(Signal::CONT);
    }

    fn contains(&self, pid: i32) -> bool {
        let ids = Pid::from_raw(pid.max(0)).zip(self.id);
        ids.is_some_and(|(pid, group)| getpgid(Some(pid)) == Ok(group))
    }

    fn reap_children(&self) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some((pid, change)) = process::next_change() {
            let has_terminal = || {
                self.terminal
                    .as_ref()
                    .is_some_and(|tty| tty.is_foreground(pid))
            };
            match change {
                _ if Some(pid) != self.id => {}
                Change::Exited(status) => events.push(Event::Exited(status)),
                // The command accessed the terminal just before it entered the foreground.
                Change::Stopped(SIGTTIN | SIGTTOU) if has_terminal() => self.send(Signal::CONT),
                Change::Stopped(SIGTTIN | SIGTTOU | SIGTSTP) => events.push(Event::Stopped),
                Change::Stopped(_) | Change::Continued => {}
            }
        }
        events
    }

    fn send(&self, signal: Signal) {
        let Some(group) = self.id else { return };
        match kill_process_group(group, signal) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => report(format_args!("cannot signal the command: {error}")),
        }
    }

    /// Passes the terminal on to the command if `fg` gave it to `run`.
    fn yield_terminal(&self) {
        if let (Some(terminal), Some(group)) = (&self.terminal, self.id) {
            terminal.transfer(getpgrp(), group);
        }
    }

    fn reclaim_terminal(&self) {
        if let (Some(terminal), Some(group)) = (&self.terminal, self.id) {
            terminal.transfer(group, getpgrp());
        }
    }
}
