//! Drives the [state machine](super::state) of `run`, connecting it to the client and the
//! process group.

use super::state::{Action, Event, Lost, Policy, Released, StateMachine, Time};
use super::sys::Group;
use super::{MAX_POLL_TIMEOUT, now};
use crate::arguments::{OnLost, Run};
use crate::connect;
use crate::exit::{self, Failure, report};
use crate::inbox::{Inbox, Received};
use crate::sys::signal::SIGCONT;
use fairlock::__internal::Block;
use fairlock::{CancelHandle, Client, Error, ErrorKind, Lock, LostReason};
use std::collections::VecDeque;
use std::io;
use std::process::Command;
use std::time::Duration;

/// The group must be polled, because only direct children raise SIGCHLD.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A notification from the client's background thread.
pub(super) enum Message {
    Acquired(Result<Option<Lock>, Error>),
    Lost(LostReason),
    Released(Result<bool, Error>),
}

pub(super) struct Supervisor {
    state: StateMachine,
    arguments: Run,
    inbox: Inbox<Message>,
    client: Client,
    pending: Option<CancelHandle>,
    wait_notice_at: Option<Time>,
    lock: Option<Lock>,
    /// When the last confirmed lease expires.
    lease_expiry: Time,
    /// When the watchdog will send SIGTERM unless it receives a new deadline.
    watchdog_deadline: Option<Time>,
    loss_reported: bool,
    group: Group,
}

impl Supervisor {
    pub(super) fn new(
        arguments: Run,
        inbox: Inbox<Message>,
        client: Client,
        group: Group,
    ) -> Supervisor {
        Supervisor {
            state: StateMachine::new(Policy {
                lease: arguments.acquire.lease,
                stop_on_lost: arguments.on_lost == OnLost::Stop,
                timeout_code: arguments.acquire.timeout_code,
                lost_code: arguments.lost_code,
            }),
            arguments,
            inbox,
            client,
            pending: None,
            wait_notice_at: None,
            lock: None,
            lease_expiry: Time(0),
            watchdog_deadline: None,
            loss_reported: false,
            group,
        }
    }

    /// Runs the event loop and returns the exit code.
    pub(super) fn supervise(&mut self) -> u8 {
        self.acquire();
        loop {
            let received = self.inbox.next(self.poll_timeout());
            let mut events = VecDeque::from_iter(self.missed_deadline());
            events.extend(self.events(received));
            events.push_back(Event::Tick);
            while let Some(event) = events.pop_front() {
                for action in self.state.handle(now(), event) {
                    if let Action::Exit(code) = action {
                        return code;
                    }
                    events.extend(self.perform(action));
                }
                if self.state.is_draining() && self.group.is_empty() {
                    events.push_back(Event::GroupEmpty);
                }
            }
            self.update_watchdog();
            self.report_wait();
        }
    }

    pub(super) fn finish(self) {
        self.group.finish();
    }

    fn acquire(&mut self) {
        let done = self.inbox.sender();
        let pending = self.arguments.acquire.submit(
            &self.client,
            &self.arguments.keys,
            &self.arguments.mode,
            self.arguments.renewal(),
            move |result| done.send(Message::Acquired(result)),
        );
        self.pending = Some(pending);
        self.wait_notice_at = connect::wait_notice_delay().map(|time| now().plus(time));
    }

    fn report_wait(&mut self) {
        let is_due = self.wait_notice_at.take_if(|time| *time <= now());
        if is_due.is_some() && self.pending.is_some() {
            connect::report_wait(&self.client, &self.arguments.keys);
        }
    }

    fn poll_timeout(&self) -> Option<Duration> {
        if !self.group.is_started() {
            return self.wait_notice_at.map(|time| now().until(time));
        }
        let interval = if self.state.is_draining() {
            DRAIN_POLL_INTERVAL
        } else {
            (self.arguments.acquire.lease / 24).min(MAX_POLL_TIMEOUT)
        };
        let wake = self.state.wake_at().map(|time| now().until(time));
        Some(wake.map_or(interval, |wake| wake.min(interval)))
    }

    fn events(&mut self, received: Option<Received<Message>>) -> Vec<Event> {
        match received {
            None => Vec::new(),
            Some(Received::Signal(signal)) => self.group.handle_signal(signal),
            Some(Received::Message(Message::Acquired(result))) => vec![self.acquired(result)],
            Some(Received::Message(Message::Lost(reason))) => vec![self.lost(reason)],
            Some(Received::Message(Message::Released(result))) => {
                if matches!(result, Ok(false)) {
                    self.report_loss(describe(LostReason::Taken));
                }
                vec![Event::Released(released(result))]
            }
        }
    }

    fn acquired(&mut self, result: Result<Option<Lock>, Error>) -> Event {
        self.pending = None;
        match result {
            Ok(Some(lock)) => {
                self.lease_expiry = now().plus(lock.remaining());
                let lost = self.inbox.sender();
                lock.on_lost(move |reason| lost.send(Message::Lost(reason)));
                self.lock = Some(lock);
                Event::Granted
            }
            Ok(None) => {
                let failure = connect::already_held(&self.arguments.keys);
                self.arguments.acquire.report_failure(&failure);
                Event::NotAcquired {
                    code: exit::NOT_ACQUIRED,
                }
            }
            Err(error) => {
                if matches!(error.kind(), ErrorKind::Cancelled) {
                    // Waits up to one second for the cancellation to reach the server.
                    let _ = self.client.close().block();
                    return Event::NotAcquired { code: exit::FAILED };
                }
                let failure = Failure::from(error);
                self.arguments.acquire.report_failure(&failure);
                Event::NotAcquired { code: failure.code }
            }
        }
    }

    fn lost(&mut self, reason: LostReason) -> Event {
        self.report_loss(describe(reason));
        Event::Lost(match reason {
            LostReason::Expired | LostReason::Unconfirmed => Lost::ExpiresAt(self.lease_expiry),
            _ => Lost::Taken,
        })
    }

    fn report_loss(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.loss_reported, true) {
            let key = connect::any_of(&self.arguments.keys);
            report(format_args!("lost lock {key}: {reason}"));
        }
    }

    /// Performs an action and returns the resulting event, if there is one immediately.
    fn perform(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::Cancel => {
                if let Some(pending) = &self.pending {
                    pending.cancel();
                }
            }
            Action::Start => return Some(self.start()),
            Action::Send(number) => self.group.forward(number),
            Action::Terminate => self.group.terminate(),
            Action::Kill => self.group.kill(),
            Action::Suspend => return self.suspend(),
            Action::ReportDraining => {
                report("command exited; holding the lock until its background processes exit")
            }
            Action::ReportLossIgnored => {
                report("command continues without the lock (--on-lost ignore)")
            }
            Action::Release => self.release(),
            Action::Exit(_) => {}
        }
        None
    }

    fn start(&mut self) -> Event {
        let Some(lock) = &self.lock else {
            return Event::NotStarted { code: exit::FAILED };
        };
        let Some((program, arguments)) = self.arguments.command.split_first() else {
            return Event::NotStarted { code: exit::USAGE };
        };
        let name = program.display().to_string();
        let keys = &self.arguments.keys;
        let tokens: Vec<_> = keys
            .iter()
            .filter_map(|key| Some(lock.token_for(key.bytes())?.to_string()))
            .collect();
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env("FAIRLOCK_KEY", keys[0].os_str())
            .env("FAIRLOCK_TOKEN", &tokens[0])
            .env("FAIRLOCK_TOKENS", tokens.join(" "))
            .env("FAIRLOCK_OUTER_TOKENS", crate::connect::enclosing_tokens());
        // Arm the watchdog before the command starts.
        self.update_watchdog();
        match self.group.spawn(command) {
            Ok(()) => Event::Started,
            Err(error) => {
                report(format_args!("cannot run {name}: {error}"));
                Event::NotStarted {
                    code: match error.kind() {
                        io::ErrorKind::NotFound => exit::NOT_FOUND,
                        _ => exit::NOT_EXECUTABLE,
                    },
                }
            }
        }
    }

    fn suspend(&mut self) -> Option<Event> {
        self.group.suspend_supervisor();
        // The command must not resume if the lease expired in the meantime.
        let missed_deadline = self.missed_deadline();
        if missed_deadline.is_none() {
            self.group.forward(SIGCONT);
        }
        missed_deadline
    }

    /// Reports a loss if the watchdog's deadline has passed. The watchdog has then signalled the
    /// command, even if the client still considers the lock held.
    fn missed_deadline(&mut self) -> Option<Event> {
        self.watchdog_deadline.take_if(|time| *time <= now())?;
        if !self.group.is_started() {
            return None;
        }
        self.report_loss("this process was paused for too long to renew the lease");
        Some(Event::Lost(Lost::ExpiresAt(self.lease_expiry)))
    }

    fn release(&mut self) {
        let done = self.inbox.sender();
        match self.lock.take() {
            Some(lock) => {
                lock.release()
                    .submit(move |result| done.send(Message::Released(result)));
            }
            None => done.send(Message::Released(Ok(false))),
        }
    }

    /// Sends the current deadlines to the watchdog.
    fn update_watchdog(&mut self) {
        if self.arguments.on_lost == OnLost::Ignore {
            return;
        }
        let Some(lock) = &self.lock else { return };
        if let Some(kill_at) = self.state.kill_at() {
            self.watchdog_deadline = None;
            self.group.set_deadlines(None, kill_at);
            return;
        }
        let expiry = now().plus(lock.remaining());
        if expiry > self.lease_expiry || !self.group.is_started() {
            self.lease_expiry = self.lease_expiry.max(expiry);
            let (term, kill) = self.state.policy().deadlines(self.lease_expiry);
            // The watchdog fires slightly after `run`, so the command receives only one SIGTERM.
            let term = term.plus(self.arguments.acquire.lease / 64);
            self.watchdog_deadline = Some(term);
            self.group.set_deadlines(Some(term), kill);
        }
    }
}

fn released(result: Result<bool, Error>) -> Released {
    match result {
        Ok(true) => Released::Confirmed,
        Ok(false) => Released::AlreadyLost,
        Err(error) => {
            report(format_args!("{error}"));
            Released::Unconfirmed
        }
    }
}

fn describe(reason: LostReason) -> &'static str {
    match reason {
        LostReason::Expired => "the lease expired",
        LostReason::Taken => "the server reports that it is no longer held",
        LostReason::Unconfirmed => "the lease could not be renewed in time",
        LostReason::Closed => "the client was closed",
        _ => reason.as_str(),
    }
}
