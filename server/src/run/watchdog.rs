//! The watchdog starts the job, waits for it and sends it every signal.
//!
//! It needs no help to stop the job in time: the supervisor only postpones its deadlines while the
//! lease is renewed. It is a separate process on Unix and a thread on Windows, and it never prints,
//! because stderr can block.

use super::state::{BootTime, Deadlines};
use super::sys::ProcessTree;
use super::{MAX_POLL_TIMEOUT, now};
use crate::exit;
use crate::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::mpsc::Receiver;
use std::time::Duration;

/// How often to check for remaining processes after the command has exited. Polling is necessary
/// because there is no notification when a process leaves the job without exiting.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long background processes can delay the release before the user is notified.
const DRAIN_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// What the watchdog needs to know before it starts the job.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct WatchOptions {
    pub(super) deadlines: Deadlines,
    /// Whether to finish when the command exits, and leave its descendants running.
    pub(super) close: bool,
}

/// An input of the watchdog.
#[derive(Serialize, Deserialize)]
pub(super) enum Instruction {
    /// Replaces the deadlines. Once the job is being stopped, they can only become earlier.
    Deadlines(Deadlines),
    Forward(Signal),
    /// A process may have exited.
    Poll,
}

/// A message from the watchdog to the supervisor.
#[derive(Serialize, Deserialize)]
pub(super) enum WatchdogReport {
    /// The command has this pid.
    Started(u32),
    /// The SIGTERM deadline has passed, and the job has been signalled.
    Stopping,
    /// The command has exited, and background processes are delaying the release.
    Draining,
    /// The process with this pid could not be signalled.
    Refused(u32),
    Ended(End),
}

/// How the job ended.
#[derive(Serialize, Deserialize)]
pub(super) enum End {
    /// No process needs the lock any more, and the command exited with this code.
    Finished(u8),
    /// A deadline passed before the command could start.
    TooLate,
    SpawnFailed {
        code: u8,
        error: String,
    },
}

/// Runs the job to its end. `spawn` must arrange for [`Instruction::Poll`] when the command exits.
///
/// Each iteration checks whether the job has ended, enforces the deadlines, and then sleeps until
/// the next instruction or deadline. Between the exit of the command and that of its last
/// descendant, the job is said to be draining.
pub(super) fn watch(
    options: WatchOptions,
    spawn: impl FnOnce() -> io::Result<ProcessTree>,
    instructions: &Receiver<Instruction>,
    report: impl Fn(WatchdogReport),
) -> End {
    if options.deadlines.term <= now() {
        return End::TooLate;
    }

    let job = match spawn() {
        Ok(job) => job,
        Err(error) => return spawn_failed(&error),
    };
    report(WatchdogReport::Started(job.id()));

    let mut watcher = Watcher {
        job,
        report,
        deadlines: options.deadlines,
        stopping: false,
        drain_notice_at: None,
        drain_reported: false,
        refusal_reported: false,
        terminating_signal: None,
    };
    loop {
        let mut timeout = MAX_POLL_TIMEOUT;
        let exit_code = watcher.job.try_wait();
        if let Some(code) = exit_code {
            // `--close` does not apply to a job that is being stopped: all of it must exit.
            let may_leave_descendants = options.close && !watcher.stopping;
            if may_leave_descendants || watcher.job.is_empty() {
                watcher.job.disown();
                return End::Finished(code);
            }
            watcher.drain();
            timeout = DRAIN_POLL_INTERVAL;
        }

        let next_deadline = watcher.enforce_deadlines();
        watcher.report_refusal();
        if let Some(next) = next_deadline {
            timeout = timeout.min(now().until(next));
        }

        match instructions.recv_timeout(timeout) {
            Ok(Instruction::Deadlines(new)) => watcher.set_deadlines(new),
            Ok(Instruction::Forward(signal)) => {
                let forwarded = watcher.job.forward(signal);
                if forwarded && exit_code.is_none() && signal.is_terminating() {
                    watcher.terminating_signal = Some(signal);
                }
            }
            Ok(Instruction::Poll) | Err(_) => {}
        }
    }
}

/// The state of [`watch`] once the job has started.
struct Watcher<R> {
    job: ProcessTree,
    report: R,
    deadlines: Deadlines,
    /// Whether the SIGTERM deadline has passed. This cannot be undone.
    stopping: bool,
    /// When [`WatchdogReport::Draining`] is due. `None` until the job begins to drain.
    drain_notice_at: Option<BootTime>,
    drain_reported: bool,
    refusal_reported: bool,
    /// The last terminating signal that was forwarded while the command was running. The rest of
    /// the job receives it once the command has exited.
    terminating_signal: Option<Signal>,
}

impl<R: Fn(WatchdogReport)> Watcher<R> {
    /// Passes `terminating_signal` to the processes that have outlived the command, and reports
    /// [`WatchdogReport::Draining`] once, when that is due.
    fn drain(&mut self) {
        if let Some(signal) = self.terminating_signal.take() {
            self.job.forward_to_rest(signal);
        }

        let due = *self
            .drain_notice_at
            .get_or_insert(now().plus(DRAIN_NOTICE_DELAY));
        if due <= now() && !self.drain_reported {
            self.drain_reported = true;
            (self.report)(WatchdogReport::Draining);
        }
    }

    /// Signals the job if a deadline has passed, and returns the next one that is still ahead.
    /// SIGTERM is sent at most once, whereas SIGKILL is repeated on every call.
    fn enforce_deadlines(&mut self) -> Option<BootTime> {
        let Deadlines { term, kill } = self.deadlines;
        let time = now();
        let begins_stopping = term <= time && !self.stopping;
        if kill <= time {
            self.job.kill();
        } else if begins_stopping {
            self.job.terminate();
        }
        if begins_stopping {
            self.stopping = true;
            (self.report)(WatchdogReport::Stopping);
        }

        [term, kill].into_iter().find(|deadline| *deadline > time)
    }

    fn set_deadlines(&mut self, new: Deadlines) {
        if self.stopping {
            self.deadlines.kill = self.deadlines.kill.min(new.kill);
        } else {
            self.deadlines = new;
        }
    }

    /// Reports the first process that could not be signalled, once.
    fn report_refusal(&mut self) {
        if !self.refusal_reported
            && let Some(pid) = self.job.refused()
        {
            self.refusal_reported = true;
            (self.report)(WatchdogReport::Refused(pid));
        }
    }
}

fn spawn_failed(error: &io::Error) -> End {
    let code = match error.kind() {
        io::ErrorKind::NotFound => exit::NOT_FOUND,
        _ => exit::NOT_EXECUTABLE,
    };
    let error = error.to_string();
    End::SpawnFailed { code, error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn does_not_start_after_deadline() {
        let deadlines = Deadlines {
            term: now(),
            kill: BootTime::NEVER,
        };
        let options = WatchOptions {
            deadlines,
            close: false,
        };
        let (_, instructions) = std::sync::mpsc::channel();

        let end = watch(options, || panic!("started"), &instructions, |_| {});
        assert!(matches!(end, End::TooLate));
    }
}
