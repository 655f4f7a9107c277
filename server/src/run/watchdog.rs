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

/// How long background processes can delay the release before the user is told.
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
    let mut deadlines = options.deadlines;
    if deadlines.term <= now() {
        return End::TooLate;
    }

    let mut job = match spawn() {
        Ok(job) => job,
        Err(error) => return spawn_failed(&error),
    };
    report(WatchdogReport::Started(job.id()));

    // Whether the SIGTERM deadline has passed. This cannot be undone.
    let mut stopping = false;
    // When to report `Draining`: `None` while the command runs, and `NEVER` once it is reported.
    let mut drain_notice_at = None;
    let mut refusal_reported = false;
    // The last terminating signal that was forwarded while the command was running. The rest of the
    // job receives it once the command has exited.
    let mut terminating_signal = None;
    loop {
        let mut timeout = MAX_POLL_TIMEOUT;
        let exit_code = job.try_wait();
        if let Some(code) = exit_code {
            // `--close` does not apply to a job that is being stopped: all of it must exit.
            let may_leave_descendants = options.close && !stopping;
            if may_leave_descendants || job.is_empty() {
                job.disown();
                return End::Finished(code);
            }
            if let Some(signal) = terminating_signal.take() {
                job.forward_to_rest(signal);
            }

            let due = *drain_notice_at.get_or_insert(now().plus(DRAIN_NOTICE_DELAY));
            if due <= now() {
                drain_notice_at = Some(BootTime::NEVER);
                report(WatchdogReport::Draining);
            }
            timeout = DRAIN_POLL_INTERVAL;
        }

        // SIGTERM is sent once. SIGKILL is repeated in every iteration until the job is gone.
        let time = now();
        let begins_stopping = deadlines.term <= time && !stopping;
        if deadlines.kill <= time {
            job.kill();
        } else if begins_stopping {
            job.terminate();
        }
        if begins_stopping {
            stopping = true;
            report(WatchdogReport::Stopping);
        }

        if !refusal_reported && let Some(pid) = job.refused() {
            refusal_reported = true;
            report(WatchdogReport::Refused(pid));
        }

        // Sleep no longer than until the next deadline that is still ahead.
        let next = [deadlines.term, deadlines.kill];
        if let Some(next) = next.into_iter().find(|deadline| *deadline > time) {
            timeout = timeout.min(now().until(next));
        }

        match instructions.recv_timeout(timeout) {
            Ok(Instruction::Deadlines(new)) if stopping => {
                deadlines.kill = deadlines.kill.min(new.kill);
            }
            Ok(Instruction::Deadlines(new)) => deadlines = new,
            Ok(Instruction::Forward(signal)) => {
                let forwarded = job.forward(signal);
                if forwarded && exit_code.is_none() && signal.is_terminating() {
                    terminating_signal = Some(signal);
                }
            }
            Ok(Instruction::Poll) | Err(_) => {}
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
