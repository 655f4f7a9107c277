//! `fairlock acquire`: acquires a lock, prints its token and exits without releasing it.

use crate::arguments::{AcquireArgs, Renewal};
use crate::connect;
use crate::exit::{self, Failure};
use crate::inbox::{Inbox, Received};
use crate::sys::signal::{self, SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use fairlock::{CancelHandle, Error, Lock};
use std::io::{self, Write};
use std::time::Instant;

/// Signals that cancel the wait.
const SIGNALS: [i32; 4] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT];

/// A notification from a background thread.
enum Message {
    Acquired(Result<Lock, Error>),
    Deadlock(Failure),
}

pub(crate) fn acquire(arguments: &AcquireArgs) -> Result<u8, Failure> {
    let inbox = Inbox::new();
    signal::subscribe(&SIGNALS, inbox.signal_sender())?;

    let lock = match acquire_interruptibly(&inbox, arguments) {
        Err(failure) if failure.code == exit::NOT_ACQUIRED => {
            arguments.acquire.report_failure(&failure);
            return Ok(arguments.acquire.timeout_code);
        }
        result => result?,
    };

    let mut out = io::stdout().lock();
    match writeln!(out, "{}", lock.token()).and_then(|()| out.flush()) {
        Ok(()) => {
            lock.detach();
            Ok(exit::OK)
        }
        Err(error) => {
            lock.discard();
            Err(Failure::other(format_args!(
                "cannot print the token: {error}; releasing the lock"
            )))
        }
    }
}

/// Waits for the lock, and tells the user if that takes long. A signal or a deadlock with an
/// enclosing `run` cancels the wait. After SIGINT or SIGTERM, the process ends by that signal.
fn acquire_interruptibly(inbox: &Inbox<Message>, arguments: &AcquireArgs) -> Result<Lock, Failure> {
    let client = arguments.connection.acquire_client(&arguments.acquire)?;
    let keys = std::slice::from_ref(&arguments.key);
    let mode = &arguments.mode;
    let options = &arguments.acquire;

    let found = inbox.sender();
    options.check_self_deadlock(&client, arguments.key.bytes(), mode, move |failure| {
        found.send(Message::Deadlock(failure))
    });

    let done = inbox.sender();
    let pending = options.submit(&client, keys, mode, Renewal::Off, None, move |result| {
        done.send(Message::Acquired(result))
    });

    let delay = options.wait_notice_delay(mode);
    let mut notice_at = delay.map(|time| Instant::now() + time);
    loop {
        let timeout = notice_at.map(|time| time.saturating_duration_since(Instant::now()));
        match inbox.next(timeout) {
            None => {
                if notice_at.take_if(|time| *time <= Instant::now()).is_some() {
                    connect::report_wait(&client, keys);
                }
            }
            Some(Received::Signal(signal)) => {
                cancel(&pending, inbox);
                if matches!(signal.number, SIGINT | SIGTERM) {
                    exit::reraise(signal.number);
                }
                return Err(Failure::signal(signal.number));
            }
            Some(Received::Message(Message::Deadlock(failure))) => {
                cancel(&pending, inbox);
                return Err(failure);
            }
            Some(Received::Message(Message::Acquired(result))) => return Ok(result?),
        }
    }
}

/// Cancels the acquire and waits for its result.
fn cancel(pending: &CancelHandle, inbox: &Inbox<Message>) {
    pending.cancel();
    // The grant may have raced with the cancellation. Discard it, or the key would stay held until
    // its lease expires.
    loop {
        if let Some(Received::Message(Message::Acquired(result))) = inbox.next(None) {
            if let Ok(lock) = &result {
                lock.discard();
            }
            return;
        }
    }
}
