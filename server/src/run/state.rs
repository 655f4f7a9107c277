//! The sans-I/O state machine of `run`: events and the current time in, actions out.
//!
//! ```text
//! Waiting -> Starting -> Running -> Draining -> Releasing -> Done
//!    |          `-------- spawn failed ----------^  ^         ^
//!    |-- signal -> Cancelling -- granted anyway ----'         |
//!    `------------------`------- not acquired ----------------'
//! ```

use crate::exit;
use crate::sys::signal::{SIGCONT, SIGTSTP, SIGWINCH};
use std::time::Duration;

/// Microseconds since boot, including system suspend.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Time(pub(super) u64);

impl Time {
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

pub(super) type Signal = i32;

/// How a process terminated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exited {
    Exit(u8),
    Signal(Signal),
}

impl Exited {
    fn code(self) -> u8 {
        match self {
            Exited::Exit(code) => code,
            Exited::Signal(number) => exit::signal_code(number),
        }
    }
}

/// How the lock was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lost {
    /// The lease was not renewed and expires at this time.
    ExpiresAt(Time),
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
    Granted,
    /// The acquire failed with this exit code.
    NotAcquired {
        code: u8,
    },
    Started,
    /// Spawning the command failed with this exit code.
    NotStarted {
        code: u8,
    },
    /// `run` received a signal.
    Signal(Signal),
    /// Job control stopped the command.
    #[cfg_attr(windows, allow(dead_code))]
    Stopped,
    /// The command exited. Its process group may still have members.
    Exited(Exited),
    GroupEmpty,
    /// The lock is lost or about to expire.
    Lost(Lost),
    Released(Released),
    /// The time returned by [`StateMachine::wake_at`] may have passed.
    Tick,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Cancel the pending acquire.
    Cancel,
    /// Spawn the command.
    Start,
    /// Forward a signal to the process group.
    Send(Signal),
    /// Send SIGTERM and SIGCONT to the group.
    Terminate,
    /// Send SIGKILL to the group.
    Kill,
    /// Stop `run` itself, and resume the command when `run` is continued.
    Suspend,
    /// Report that background processes are delaying the release.
    ReportDraining,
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
    /// When to send SIGTERM and SIGKILL for a lease that expires at `expiry`.
    pub(super) fn deadlines(&self, expiry: Time) -> (Time, Time) {
        (expiry.minus(self.lease / 8), expiry.minus(self.lease / 16))
    }
}

/// Caps the time between SIGTERM and SIGKILL when another client may already hold the lock.
const MAX_KILL_GRACE: Duration = Duration::from_secs(5);

const DRAIN_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// SIGKILL is repeated to catch processes that were being forked.
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Waiting,
    Cancelling {
        code: u8,
    },
    Starting,
    Running,
    Draining {
        status: Exited,
        notice_at: Option<Time>,
    },
    Releasing {
        code: u8,
        command_ran: bool,
    },
    Done,
}

#[derive(Debug)]
pub(super) struct StateMachine {
    policy: Policy,
    phase: Phase,
    lost: Option<Lost>,
    kill_at: Option<Time>,
}

impl StateMachine {
    pub(super) fn new(policy: Policy) -> StateMachine {
        StateMachine {
            policy,
            phase: Phase::Waiting,
            lost: None,
            kill_at: None,
        }
    }

    pub(super) fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Whether the command has exited and `run` is waiting for the rest of its group.
    pub(super) fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. })
    }

    /// When to send SIGKILL, once the lock is lost.
    pub(super) fn kill_at(&self) -> Option<Time> {
        self.kill_at
    }

    /// When the next [`Event::Tick`] is due.
    pub(super) fn wake_at(&self) -> Option<Time> {
        let notice_at = match self.phase {
            Phase::Draining { notice_at, .. } => notice_at,
            _ => None,
        };
        [self.kill_at, notice_at].into_iter().flatten().min()
    }

    /// Handles an event and returns the actions to perform, in order.
    pub(super) fn handle(&mut self, now: Time, event: Event) -> Vec<Action> {
        match event {
            Event::Granted => self.granted(),
            Event::NotAcquired { code } => self.not_acquired(code),
            Event::Started => {
                self.phase = Phase::Running;
                self.lost
                    .map_or_else(Vec::new, |lost| self.stop_group(now, lost))
            }
            Event::NotStarted { code } => self.release(code, false),
            Event::Signal(signal) => self.signal(signal),
            Event::Stopped if self.has_group() => vec![Action::Suspend],
            Event::Stopped => Vec::new(),
            Event::Exited(status) => {
                self.phase = Phase::Draining {
                    status,
                    notice_at: Some(now.plus(DRAIN_NOTICE_DELAY)),
                };
                Vec::new()
            }
            Event::GroupEmpty => match self.phase {
                Phase::Draining { status, .. } => self.release(status.code(), true),
                _ => Vec::new(),
            },
            Event::Lost(lost) => self.lost(now, lost),
            Event::Released(released) => self.released(released),
            Event::Tick => self.tick(now),
        }
    }

    fn has_group(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Draining { .. })
    }

    fn granted(&mut self) -> Vec<Action> {
        match self.phase {
            Phase::Waiting => {
                self.phase = Phase::Starting;
                vec![Action::Start]
            }
            // The grant raced with the cancellation.
            Phase::Cancelling { code } => self.release(code, false),
            _ => Vec::new(),
        }
    }

    fn not_acquired(&mut self, code: u8) -> Vec<Action> {
        let code = match self.phase {
            Phase::Cancelling { code } => code,
            _ if code == exit::NOT_ACQUIRED => self.policy.timeout_code,
            _ if code == exit::LOST => self.policy.lost_code,
            _ => code,
        };
        self.done(code)
    }

    fn signal(&mut self, signal: Signal) -> Vec<Action> {
        match self.phase {
            _ if self.has_group() => vec![Action::Send(signal)],
            _ if signal == SIGTSTP => vec![Action::Suspend],
            _ if matches!(signal, SIGWINCH | SIGCONT) => Vec::new(),
            Phase::Waiting => {
                self.phase = Phase::Cancelling {
                    code: exit::signal_code(signal),
                };
                vec![Action::Cancel]
            }
            // Exit without waiting for the server's reply.
            Phase::Cancelling { code } | Phase::Releasing { code, .. } => self.done(code),
            _ => Vec::new(),
        }
    }

    fn lost(&mut self, now: Time, lost: Lost) -> Vec<Action> {
        if matches!(self.phase, Phase::Releasing { .. } | Phase::Done) {
            // The command finished in time; only the release is late.
            return Vec::new();
        }
        let first = self.lost.is_none();
        self.lost = self.lost.or(Some(lost));
        if first && self.has_group() {
            self.stop_group(now, lost)
        } else {
            Vec::new()
        }
    }

    fn stop_group(&mut self, now: Time, lost: Lost) -> Vec<Action> {
        if !self.policy.stop_on_lost {
            return vec![Action::ReportLossIgnored];
        }
        let kill_at = match lost {
            Lost::ExpiresAt(expiry) => self.policy.deadlines(expiry).1,
            Lost::Taken => now.plus((self.policy.lease / 16).min(MAX_KILL_GRACE)),
        };
        self.kill_at = Some(kill_at);
        if kill_at <= now {
            // `run` was paused past the deadline, so there is no time for SIGTERM.
            self.tick(now)
        } else {
            vec![Action::Terminate]
        }
    }

    fn tick(&mut self, now: Time) -> Vec<Action> {
        let mut actions = Vec::new();
        if let Phase::Draining { notice_at, .. } = &mut self.phase
            && notice_at.is_some_and(|time| time <= now)
        {
            *notice_at = None;
            actions.push(Action::ReportDraining);
        }
        if self.has_group() && self.kill_at.is_some_and(|time| time <= now) {
            self.kill_at = Some(now.plus(KILL_RETRY_INTERVAL));
            actions.push(Action::Kill);
        }
        actions
    }

    fn release(&mut self, code: u8, command_ran: bool) -> Vec<Action> {
        self.kill_at = None;
        self.phase = Phase::Releasing { code, command_ran };
        vec![Action::Release]
    }

    fn released(&mut self, released: Released) -> Vec<Action> {
        let Phase::Releasing { code, command_ran } = self.phase else {
            return Vec::new();
        };
        let lost = self.lost.is_some() || released == Released::AlreadyLost;
        if command_ran && lost && self.policy.stop_on_lost {
            self.done(self.policy.lost_code)
        } else {
            self.done(code)
        }
    }

    fn done(&mut self, code: u8) -> Vec<Action> {
        self.phase = Phase::Done;
        vec![Action::Exit(code)]
    }
}

#[cfg(test)]
mod tests;
