//! The sans-I/O state machine of `run`: events and the current time in, actions out.
//!
//! ```text
//! Waiting -> Running -> Releasing -> Done
//!    |                      ^          ^
//!    |-- signal -> Cancelling          |
//!    `------------------`- not acquired'
//! ```

use crate::exit;
use crate::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Microseconds since boot, including system suspend.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Time(pub(super) u64);

impl Time {
    pub(super) const NEVER: Time = Time(u64::MAX);

    pub(super) fn plus(self, time: Duration) -> Time {
        Time(self.0.saturating_add(micros(time)))
    }

    pub(super) fn minus(self, time: Duration) -> Time {
        Time(self.0.saturating_sub(micros(time)))
    }

    /// The time until `later`, or zero if it has passed.
    pub(super) fn until(self, later: Time) -> Duration {
        Duration::from_micros(later.0.saturating_sub(self.0))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// When to send SIGTERM and SIGKILL to the job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Deadlines {
    pub(super) term: Time,
    pub(super) kill: Time,
}

/// How the lock was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lost {
    /// The lease was not renewed and is about to expire.
    Expiring,
    /// Another client may already hold the lock.
    Taken,
}

/// The outcome of the release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Released {
    Confirmed,
    AlreadyLost,
    /// The server did not reply, so the lock may stay held until it expires.
    Unconfirmed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// The lock was acquired, and its lease expires at this time.
    Granted {
        expiry: Time,
    },
    /// The acquire failed with this exit code.
    NotAcquired {
        code: u8,
    },
    /// The lock is still held, and its lease expires at this time.
    Held {
        expiry: Time,
    },
    /// The command was not started, and `run` should exit with this code.
    NotStarted {
        code: u8,
    },
    /// `run` received a signal.
    Signal(Signal),
    /// The job has ended, and the command exited with this code.
    Finished {
        code: u8,
    },
    Lost(Lost),
    Released(Released),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Cancel the pending acquire.
    Cancel,
    /// Start the job with these deadlines.
    Start(Deadlines),
    SetDeadlines(Deadlines),
    Forward(Signal),
    /// Report that the command continues without the lock.
    ReportLossIgnored,
    Release,
    Exit(u8),
}

/// The command-line options that affect the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Policy {
    pub(super) lease: Duration,
    pub(super) stop_on_lost: bool,
    pub(super) timeout_code: u8,
    pub(super) lost_code: u8,
}

impl Policy {
    /// The deadlines for a lease that expires at `expiry`.
    fn deadlines(&self, expiry: Time) -> Deadlines {
        let expiry = if self.stop_on_lost {
            expiry
        } else {
            Time::NEVER
        };
        Deadlines {
            // The client reports a loss with 1/8 left. Its reason is more precise, so it goes first.
            term: expiry.minus(self.lease / 8 - self.lease / 64),
            kill: expiry.minus(self.lease / 16),
        }
    }
}

/// Caps the time between SIGTERM and SIGKILL when another client may already hold the lock.
const MAX_KILL_GRACE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Waiting,
    Cancelling { code: u8 },
    Running { expiry: Time },
    Releasing { code: u8, command_ran: bool },
    Done,
}

#[derive(Debug)]
pub(super) struct StateMachine {
    policy: Policy,
    phase: Phase,
    lost: bool,
}

impl StateMachine {
    pub(super) fn new(policy: Policy) -> StateMachine {
        StateMachine {
            policy,
            phase: Phase::Waiting,
            lost: false,
        }
    }

    /// Handles an event and returns the action to perform.
    pub(super) fn handle(&mut self, now: Time, event: Event) -> Option<Action> {
        match event {
            Event::Granted { expiry } => self.granted(expiry),
            Event::NotAcquired { code } => self.not_acquired(code),
            Event::Held { expiry } => self.held(expiry),
            Event::NotStarted { code } => self.release(code, false),
            Event::Signal(signal) => self.signal(signal),
            Event::Finished { code } => self.release(code, true),
            Event::Lost(lost) => self.lost(now, lost),
            Event::Released(released) => self.released(released),
        }
    }

    fn granted(&mut self, expiry: Time) -> Option<Action> {
        if let Phase::Cancelling { code } = self.phase {
            // The grant raced with the cancellation.
            return self.release(code, false);
        }
        self.phase = Phase::Running { expiry };
        Some(Action::Start(self.policy.deadlines(expiry)))
    }

    fn held(&mut self, expiry: Time) -> Option<Action> {
        if self.lost || !matches!(self.phase, Phase::Running { .. }) {
            return None;
        }
        self.phase = Phase::Running { expiry };
        Some(Action::SetDeadlines(self.policy.deadlines(expiry)))
    }

    fn not_acquired(&mut self, code: u8) -> Option<Action> {
        let code = match self.phase {
            Phase::Cancelling { code } => code,
            _ if code == exit::NOT_ACQUIRED => self.policy.timeout_code,
            _ if code == exit::LOST => self.policy.lost_code,
            _ => code,
        };
        self.done(code)
    }

    fn signal(&mut self, signal: Signal) -> Option<Action> {
        match self.phase {
            Phase::Waiting => {
                let code = exit::signal_code(signal.number);
                self.phase = Phase::Cancelling { code };
                Some(Action::Cancel)
            }
            Phase::Running { .. } => Some(Action::Forward(signal)),
            // Exit without waiting for the server's reply.
            Phase::Cancelling { code } => self.done(code),
            Phase::Releasing { .. } => self.released(Released::Unconfirmed),
            Phase::Done => None,
        }
    }

    fn lost(&mut self, now: Time, lost: Lost) -> Option<Action> {
        // In a later phase, the command finished in time and only the release is late.
        let Phase::Running { expiry } = self.phase else {
            return None;
        };
        if std::mem::replace(&mut self.lost, true) {
            return None;
        }
        if !self.policy.stop_on_lost {
            return Some(Action::ReportLossIgnored);
        }
        let mut kill = self.policy.deadlines(expiry).kill;
        if lost == Lost::Taken {
            kill = kill.min(now.plus((self.policy.lease / 16).min(MAX_KILL_GRACE)));
        }
        Some(Action::SetDeadlines(Deadlines { term: now, kill }))
    }

    fn release(&mut self, code: u8, command_ran: bool) -> Option<Action> {
        self.phase = Phase::Releasing { code, command_ran };
        Some(Action::Release)
    }

    fn released(&mut self, released: Released) -> Option<Action> {
        let Phase::Releasing { code, command_ran } = self.phase else {
            return None;
        };
        let lost = self.lost || released == Released::AlreadyLost;
        if command_ran && lost && self.policy.stop_on_lost {
            self.done(self.policy.lost_code)
        } else {
            self.done(code)
        }
    }

    fn done(&mut self, code: u8) -> Option<Action> {
        self.phase = Phase::Done;
        Some(Action::Exit(code))
    }
}

#[cfg(test)]
mod tests;
