//! Drives the [state machine](super::state) of `run`, connecting it to the client and the
//! [watchdog](super::watchdog).
//!
//! Signals, the client's callbacks and the watchdog's reports all arrive in one [`Inbox`]. The main
//! thread translates each of them into a [`RunEvent`], passes that event to the state machine, and
//! performs the resulting [`RunAction`].
//!
//! The client renews the lease in the background, but does not announce renewals. The supervisor
//! therefore polls the lock's expiry, so that the watchdog's deadlines follow it.

use super::slots::{Slot, SlotSearch};
use super::state::{
    BootTime, Deadlines, Lost, Policy, Released, RunAction, RunEvent, StateMachine,
};
use super::sys::Watchdog;
use super::watchdog::{End, Instruction, WatchOptions, WatchdogReport};
use super::{MAX_POLL_TIMEOUT, now};
use crate::arguments::{OnLost, Renewal, RunArgs};
use crate::exit::{self, Failure, report};
use crate::inbox::{Inbox, Received};
use crate::sys::signal::{SIGINT, SIGTERM, was_caught, was_sent_to_group};
use crate::values::KeyArg;
use crate::{connect, stderr};
use fairlock::__internal::ErrorExt;
use fairlock::{Client, Error, ErrorKind, Lock, LostReason};
use std::ffi::OsString;
use std::time::Duration;

/// How often in each lease the supervisor checks whether the lock has been renewed.
const POLLS_PER_LEASE: u32 = 24;

/// A notification from a background thread.
pub(super) enum SupervisorMessage {
    Acquired(Result<Lock, Error>),
    SlotAcquired(Result<Slot, Error>),
    /// An enclosing `run` holds one of the keys, so the acquire would wait for its own caller.
    Deadlock(Failure),
    Lost(LostReason),
    /// The release has ended. The value is false if the lock was no longer held.
    Released(Result<bool, Error>),
    /// One of the releases that [`Supervisor::free_keys`] submitted has ended.
    Freed(Result<bool, Error>),
    Watchdog(WatchdogReport),
}

/// The I/O side of `run`. It owns the lock and the watchdog.
pub(super) struct Supervisor {
    state: StateMachine,
    arguments: RunArgs,
    inbox: Inbox<SupervisorMessage>,
    client: Client,
    /// Cancels the acquire. `None` once its result has arrived.
    pending_acquire: Option<Box<dyn Fn()>>,
    /// When to tell the user that `run` is still waiting.
    wait_notice_at: Option<BootTime>,
    /// The lock that protects the job.
    lock: Option<Lock>,
    /// With `--slots`, the slot whose key that lock holds.
    slot: Option<Slot>,
    granted_at: Option<BootTime>,
    watchdog: Option<Watchdog>,
    loss_reported: bool,
    /// The number of [`SupervisorMessage::Freed`] messages that are outstanding.
    keys_to_free: usize,
}

impl Supervisor {
    pub(super) fn new(
        arguments: RunArgs,
        inbox: Inbox<SupervisorMessage>,
        client: Client,
    ) -> Supervisor {
        Supervisor {
            state: StateMachine::new(Policy {
                lease: arguments.effective_lease(),
                stop_on_lost: arguments.on_lost == OnLost::Stop,
                timeout_code: arguments.acquire.timeout_code,
                lost_code: arguments.lost_code,
            }),
            arguments,
            inbox,
            client,
            pending_acquire: None,
            wait_notice_at: None,
            lock: None,
            slot: None,
            granted_at: None,
            watchdog: None,
            loss_reported: false,
            keys_to_free: 0,
        }
    }

    /// Runs the event loop and returns the exit code. `slot_keys` are those of `--slots`.
    pub(super) fn supervise(mut self, slot_keys: Option<Vec<KeyArg>>) -> Result<u8, Failure> {
        self.acquire(slot_keys)?;

        loop {
            let received = self.inbox.next(self.poll_timeout());
            let event = received.and_then(|received| self.received_event(received));
            let held = self.held_event();
            for event in [event, held].into_iter().flatten() {
                if let Some(code) = self.dispatch(event) {
                    return Ok(self.finish(code));
                }
            }

            self.report_wait_if_due();
        }
    }

    /// Handles `event` and the events that result from it. Returns the exit code if `run` is done.
    fn dispatch(&mut self, mut event: RunEvent) -> Option<u8> {
        loop {
            match self.state.handle(now(), event)? {
                RunAction::Exit(code) => return Some(code),
                action => event = self.perform(action)?,
            }
        }
    }

    /// Returns `code`, unless the process must end by a signal. It ends by SIGINT or SIGTERM if
    /// `run` received that signal and `code` reports termination by it. It also ends by SIGINT if
    /// the last one came from Ctrl+C.
    fn finish(self, code: u8) -> u8 {
        // The job's end can overtake the signal that caused it on the way to the inbox.
        let was_fatal = |number| was_caught(number) && code == exit::signal_code(number);

        // As with flock(1), Ctrl+C ends the calling script even if the command handled it.
        if was_sent_to_group(SIGINT) || was_fatal(SIGINT) {
            exit::reraise(SIGINT);
        } else if was_fatal(SIGTERM) {
            exit::reraise(SIGTERM);
        }
        code
    }

    /// Submits the acquire, and the checks for a deadlock with an enclosing `run`.
    fn acquire(&mut self, slot_keys: Option<Vec<KeyArg>>) -> Result<(), Failure> {
        let RunArgs { acquire, mode, .. } = &self.arguments;
        for key in self.arguments.keys() {
            let found = self.inbox.sender();
            acquire.check_self_deadlock(&self.client, key.bytes(), mode, move |failure| {
                found.send(SupervisorMessage::Deadlock(failure))
            });
        }

        let cancel = match slot_keys {
            Some(slot_keys) => self.search_slot(slot_keys)?,
            None => self.request_lock(),
        };
        self.pending_acquire = Some(cancel);

        let delay = acquire.wait_notice_delay(mode);
        self.wait_notice_at = delay.map(|time| now().plus(time));
        Ok(())
    }

    /// Submits the acquire, and returns a function that cancels it.
    fn request_lock(&self) -> Box<dyn Fn()> {
        let done = self.inbox.sender();
        let pending = self.arguments.acquire.submit(
            &self.client,
            &self.arguments.keys(),
            &self.arguments.mode,
            self.arguments.renewal(),
            self.arguments.disconnect.release_after_disconnect,
            move |result| done.send(SupervisorMessage::Acquired(result)),
        );
        Box::new(move || pending.cancel())
    }

    /// Starts the search for a slot, and returns a function that cancels it.
    fn search_slot(&self, slot_keys: Vec<KeyArg>) -> Result<Box<dyn Fn()>, Failure> {
        let done = self.inbox.sender();
        let search = SlotSearch::new(&self.client, &self.arguments, slot_keys);
        match search.start(move |result| done.send(SupervisorMessage::SlotAcquired(result))) {
            Ok(cancel) => Ok(Box::new(cancel)),
            Err(error) => Err(Failure::new(
                exit::FAILED,
                format_args!("cannot start a thread: {error}"),
            )),
        }
    }

    fn report_wait_if_due(&mut self) {
        let is_due = self.wait_notice_at.take_if(|time| *time <= now()).is_some();
        if is_due && self.pending_acquire.is_some() {
            connect::report_wait(&self.client, &self.arguments.keys());
        }
    }

    /// Returns how long the event loop may sleep, or `None` if there is no limit.
    fn poll_timeout(&self) -> Option<Duration> {
        match self.lock {
            // Wake up regularly to look for renewals.
            Some(_) => {
                let interval = self.arguments.effective_lease() / POLLS_PER_LEASE;
                Some(interval.min(MAX_POLL_TIMEOUT))
            }
            None => self.wait_notice_at.map(|time| now().until(time)),
        }
    }

    /// Returns the current expiry as an event, if any of the lease remains.
    fn held_event(&self) -> Option<RunEvent> {
        // Read the clock before the remaining time. A delay between the two reads then makes the
        // computed expiry too early, which is safe, rather than too late.
        let time = now();
        let remaining = self.lock.as_ref()?.remaining();
        let expiry = time.plus(remaining);
        (!remaining.is_zero()).then_some(RunEvent::Held { expiry })
    }

    /// Translates an item of the inbox into an event.
    fn received_event(&mut self, received: Received<SupervisorMessage>) -> Option<RunEvent> {
        match received {
            Received::Signal(signal) => Some(RunEvent::Signal(signal)),
            Received::Message(message) => self.message_event(message),
        }
    }

    fn message_event(&mut self, message: SupervisorMessage) -> Option<RunEvent> {
        match message {
            SupervisorMessage::Acquired(result) => Some(self.acquired(result)),
            SupervisorMessage::SlotAcquired(result) => {
                let result = result.map(|slot| self.slot.insert(slot).lock.share());
                Some(self.acquired(result))
            }
            // The acquire has already ended, so this finding is outdated: the enclosing `run` may
            // have released the key after the check.
            SupervisorMessage::Deadlock(_) if self.pending_acquire.is_none() => None,
            SupervisorMessage::Deadlock(failure) => {
                report(&failure.message);
                Some(RunEvent::Deadlock { code: failure.code })
            }
            SupervisorMessage::Lost(reason) => Some(self.lost(reason)),
            SupervisorMessage::Released(result) => self.released(result).map(RunEvent::Released),
            SupervisorMessage::Freed(result) => self.freed(result).map(RunEvent::Released),
            SupervisorMessage::Watchdog(received) => self.watchdog_event(received),
        }
    }

    /// Prints what the user should know about a report, and returns its event if it has one.
    fn watchdog_event(&mut self, received: WatchdogReport) -> Option<RunEvent> {
        match received {
            WatchdogReport::Started(_) => None,
            WatchdogReport::Refused(pid) => {
                report(format_args!(
                    "not permitted to signal process {pid}; it can keep running without the lock"
                ));
                None
            }
            WatchdogReport::Draining => {
                report(
                    "command exited; holding the lock until its background processes exit \
                     (see --close)",
                );
                None
            }
            // The watchdog has already signalled the job, so this counts as a loss even if the
            // client has renewed the lease in the meantime.
            WatchdogReport::Stopping => {
                self.report_expiry("the lease was about to expire");
                Some(RunEvent::Lost(Lost::Expiring))
            }
            WatchdogReport::Ended(End::Finished(code)) => Some(RunEvent::Finished { code }),
            WatchdogReport::Ended(End::TooLate) => {
                Some(self.lost_before_start(LostReason::Expired))
            }
            WatchdogReport::Ended(End::SpawnFailed { code, error }) => {
                let name = self.arguments.command[0].display();
                report(format_args!("cannot run {name}: {error}"));
                Some(RunEvent::NotStarted { code })
            }
        }
    }

    /// Stores the lock and subscribes to its loss, or reports why the acquire failed.
    fn acquired(&mut self, result: Result<Lock, Error>) -> RunEvent {
        self.pending_acquire = None;
        match result {
            Ok(lock) => {
                let expiry = now().plus(lock.remaining());
                self.lock = Some(lock);
                self.granted_at = Some(now());

                for grant in self.grants() {
                    let lost = self.inbox.sender();
                    grant.on_lost(move |reason| lost.send(SupervisorMessage::Lost(reason)));
                }
                RunEvent::Granted { expiry }
            }
            Err(error) => {
                // The state machine requested the cancellation and has already chosen the exit
                // code, so there is nothing to report.
                if matches!(error.kind(), ErrorKind::Cancelled) {
                    return RunEvent::NotAcquired { code: exit::FAILED };
                }
                let failure = Failure::from(error);
                self.arguments.acquire.report_failure(&failure);
                RunEvent::NotAcquired { code: failure.code }
            }
        }
    }

    /// Returns the lock and, with `--slots`, the permit. The loss of either one stops the job.
    fn grants(&self) -> impl Iterator<Item = &Lock> {
        let permit = self.slot.as_ref().map(|slot| &slot.permit);
        self.lock.iter().chain(permit)
    }

    /// Reports a loss that the client has detected, and returns its event.
    fn lost(&mut self, reason: LostReason) -> RunEvent {
        match reason {
            LostReason::Expired => self.report_expiry(describe(reason)),
            _ => self.report_loss(self.explain(reason)),
        }
        RunEvent::Lost(match reason {
            LostReason::Expired | LostReason::Unconfirmed => Lost::Expiring,
            _ if self.eviction().is_some() => Lost::Evicted,
            _ => Lost::Taken,
        })
    }

    fn lost_before_start(&mut self, reason: LostReason) -> RunEvent {
        self.report_loss(self.explain(reason));
        let code = self.arguments.lost_code;
        RunEvent::NotStarted { code }
    }

    /// Describes a loss, and names an eviction if that caused it.
    fn explain(&self, reason: LostReason) -> &'static str {
        self.eviction().unwrap_or(describe(reason))
    }

    /// Describes the eviction, if the lock is known to be lost by one.
    fn eviction(&self) -> Option<&'static str> {
        self.grants()
            .find_map(|grant| grant.check().err())?
            .eviction()
    }

    /// Reports a loss by expiry, and names the option that ended the renewals, if one did.
    fn report_expiry(&mut self, reason: &str) {
        let held = self
            .granted_at
            .map_or(Duration::ZERO, |time| time.until(now()));
        match self.arguments.renewal() {
            Renewal::Off => self.report_loss(&format!("{reason} (--no-keep-alive)")),
            Renewal::For(limit) if held >= limit => {
                self.report_loss(&format!("{reason} after --max-hold was reached"))
            }
            Renewal::For(_) | Renewal::Unlimited => self.report_loss(reason),
        }
    }

    /// Reports the loss of the lock, unless that has been done already.
    fn report_loss(&mut self, reason: &str) {
        if !self.loss_reported {
            self.loss_reported = true;
            let key = connect::any_of(&self.keys());
            report(format_args!("lost lock {key}: {reason}"));
        }
    }

    /// Performs an action and returns the resulting event, if there is one immediately.
    fn perform(&mut self, action: RunAction) -> Option<RunEvent> {
        match action {
            RunAction::Cancel => {
                if let Some(cancel) = &self.pending_acquire {
                    cancel();
                }
            }
            RunAction::Discard => {
                // This completes the cancellation. The state machine has already chosen the exit
                // code, and ignores the one in this event.
                self.lock.take()?.discard();
                if let Some(slot) = self.slot.take() {
                    slot.permit.discard();
                }
                return Some(RunEvent::NotAcquired { code: exit::FAILED });
            }
            RunAction::Start(deadlines) => return self.start(deadlines),
            RunAction::SetDeadlines(deadlines) => self.instruct(Instruction::Deadlines(deadlines)),
            RunAction::Forward(signal) => self.instruct(Instruction::Forward(signal)),
            RunAction::ReportLossIgnored => {
                report("command continues without the lock (--on-lost ignore)")
            }
            RunAction::Release => self.release(),
            // `dispatch` handles this action itself.
            RunAction::Exit(_) => {}
        }
        None
    }

    fn instruct(&self, instruction: Instruction) {
        if let Some(watchdog) = &self.watchdog {
            watchdog.send(instruction);
        }
    }

    /// Starts the job through the watchdog. Returns an event if it cannot start.
    fn start(&mut self, deadlines: Deadlines) -> Option<RunEvent> {
        let lost_reason = self.grants().find_map(Lock::lost_reason);
        if let Some(reason) = lost_reason {
            return Some(self.lost_before_start(reason));
        }

        let RunArgs { command, close, .. } = &self.arguments;
        let environment = self.environment();
        let options = WatchOptions {
            deadlines,
            close: *close,
        };
        let reports = self.inbox.sender();
        let notify = move |report| reports.send(SupervisorMessage::Watchdog(report));
        // Move writes to stderr to another thread before the job starts. Otherwise a full pipe
        // could block this thread and keep it from reacting to a loss.
        let started = stderr::start_queue()
            .and_then(|()| Watchdog::start(command, &environment, options, notify));
        match started {
            Ok(watchdog) => self.watchdog = Some(watchdog),
            Err(error) => {
                report(format_args!("cannot start the watchdog: {error}"));
                return Some(RunEvent::NotStarted { code: exit::FAILED });
            }
        }

        if super::sys::lacks_subreaper() {
            report(
                "this system has no subreapers; a background process whose parent exits \
                 will run without the lock",
            );
        }
        None
    }

    /// Returns the keys of the grants. A slot's key comes first, because only its token can fence.
    fn keys(&self) -> Vec<KeyArg> {
        let slot_key = self.slot.as_ref().map(|slot| slot.key.clone());
        slot_key.into_iter().chain(self.arguments.keys()).collect()
    }

    /// Returns the variables that describe the grants to the job.
    fn environment(&self) -> Vec<(&'static str, OsString)> {
        let keys = self.keys();
        let token_for = |key: &KeyArg| self.grants().find_map(|grant| grant.token_for(key.bytes()));
        let tokens: Vec<_> = keys
            .iter()
            .filter_map(|key| Some(token_for(key)?.to_string()))
            .collect();

        let mut environment = vec![
            ("FAIRLOCK_KEY", keys[0].os_str().into()),
            ("FAIRLOCK_TOKEN", tokens[0].as_str().into()),
            ("FAIRLOCK_TOKENS", tokens.join(" ").into()),
            ("FAIRLOCK_OUTER_TOKENS", connect::enclosing_tokens().into()),
        ];
        if let Some(slot) = &self.slot {
            environment.push(("FAIRLOCK_SLOT", slot.number.to_string().into()));
        }
        environment
    }

    /// Submits the release. Its result arrives as [`SupervisorMessage::Released`].
    fn release(&mut self) {
        let done = self.inbox.sender();
        match &self.lock {
            Some(lock) => {
                lock.release()
                    .submit(move |result| done.send(SupervisorMessage::Released(result)));
            }
            None => done.send(SupervisorMessage::Released(Ok(false))),
        }

        // The permit follows, so that its next holder finds the slot free. The exit waits for this
        // release, whose result does not matter to a job that has ended.
        if let Some(slot) = &self.slot {
            slot.permit.release().submit(drop);
        }
    }

    /// Handles the result of the release, and returns the outcome. If [`Self::free_keys`] has
    /// submitted further releases, returns `None`, and [`Self::freed`] yields the outcome later.
    fn released(&mut self, result: Result<bool, Error>) -> Option<Released> {
        match result {
            Ok(true) => Some(Released::Confirmed),
            Ok(false) => {
                self.report_loss(self.explain(LostReason::Taken));
                self.free_keys();
                (self.keys_to_free == 0).then_some(Released::AlreadyLost)
            }
            Err(error) => {
                report(error);
                Some(Released::Unconfirmed)
            }
        }
    }

    /// Releases each key by its token, if the client has declared the lock lost.
    ///
    /// A server may still have the grants of a lost lock. The client releases them in the
    /// background, but an exit would cut that short. Repeating the releases here provides results
    /// that `run` can wait for.
    fn free_keys(&mut self) {
        let Some(lock) = &self.lock else { return };
        if lock.lost_reason().is_none() {
            return;
        }

        for (key, token) in lock.tokens() {
            let done = self.inbox.sender();
            let release = self.client.release(key, token);
            release.submit(move |result| done.send(SupervisorMessage::Freed(result)));
            self.keys_to_free += 1;
        }
    }

    /// Handles the result of one release of [`Self::free_keys`]. Returns the outcome after the
    /// last.
    fn freed(&mut self, result: Result<bool, Error>) -> Option<Released> {
        if let Err(error) = result {
            report(format_args!("cannot release the lost lock: {error}"));
        }
        self.keys_to_free -= 1;
        (self.keys_to_free == 0).then_some(Released::AlreadyLost)
    }
}

fn describe(reason: LostReason) -> &'static str {
    match reason {
        LostReason::Expired => "the lease expired",
        LostReason::Taken => "the server reports that it is no longer held",
        LostReason::Unconfirmed => "the lease could not be renewed in time",
        _ => reason.as_str(),
    }
}
