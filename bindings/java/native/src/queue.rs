//! Delivers the results in the core's completion queue to `Poller.java`.

use crate::error::Failure;
use crate::log;
use crate::table::access;
use crate::wire::{Encode, Reply};
use fairlock::__internal::ErrorExt;
use fairlock::__internal::queue::{CompletionId, CompletionQueue, LockNumber, UndeliveredLock};
use fairlock::{Call, Error, ErrorKind, Lock};
use std::sync::{Arc, Condvar, LazyLock, Mutex, PoisonError};
use std::time::Duration;

/// How often an idle poller checks whether it is still needed.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

static IS_READY: Mutex<bool> = Mutex::new(false);
static READY: Condvar = Condvar::new();

/// Each class loader has its own copy of the library, and so its own queue.
pub(crate) static QUEUE: LazyLock<Arc<CompletionQueue<Outcome>>> = LazyLock::new(|| {
    let queue = CompletionQueue::new(|| {
        *access(&IS_READY) = true;
        READY.notify_one();
    });
    // A shutdown hook would end the clients while other hooks still use them. The JVM has stopped
    // all its threads when it calls `exit`.
    queue.at_exit(|queue| log::print_remaining_after(|| queue.close()));
    queue
});

/// A result that waits for the poller.
pub(crate) enum Outcome {
    /// Becomes an optional lock: its number, and its keys with their tokens.
    Grant(UndeliveredLock),
    /// Becomes whether the number was freed, and the flag, which is whether the lock was held.
    Release(LockNumber, bool),
    Other(Reply),
}

impl Outcome {
    pub(crate) fn of(result: impl Encode) -> Self {
        Self::Other(Reply::of(result))
    }

    pub(crate) fn grant(lock: impl Into<Option<Lock>>) -> Self {
        match lock.into() {
            Some(lock) => Self::Grant(lock.into()),
            None => Self::of(None::<()>),
        }
    }

    fn deliver(self) -> Reply {
        match self {
            Self::Grant(grant) => {
                let (number, lock) = QUEUE.deliver(grant).expect("a JVM does not fork");
                let tokens: Vec<_> = lock.tokens().collect();
                Reply::of(Some((number, tokens)))
            }
            Self::Release(number, was_held) => {
                Reply::of((QUEUE.free_if_released(number).is_some(), was_held))
            }
            Self::Other(reply) => reply,
        }
    }
}

impl From<Failure> for Outcome {
    fn from(failure: Failure) -> Self {
        Self::Other(failure.into())
    }
}

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        Failure::from(error).into()
    }
}

/// Starts a call whose result Java receives unchanged.
pub(crate) fn submit<T: Encode + Send + 'static>(id: CompletionId, call: Call<T>) {
    submit_with(id, call, Outcome::of);
}

pub(crate) fn submit_with<T: Send + 'static>(
    id: CompletionId,
    call: impl Into<Call<T>>,
    wrap: impl FnOnce(T) -> Outcome + Send + 'static,
) {
    QUEUE.submit(id, call.into(), |result| {
        result.map_or_else(Outcome::from, wrap)
    });
}

/// Completes a call that needs no request to a server.
pub(crate) fn complete(id: CompletionId, outcome: Outcome) {
    QUEUE.register(id).complete(outcome);
}

/// Waits for completions, and returns a list of IDs and replies, which is empty after a timeout.
pub(crate) fn poll() -> Reply {
    let wait = READY.wait_timeout_while(access(&IS_READY), POLL_TIMEOUT, |is_ready| !*is_ready);
    *wait.unwrap_or_else(PoisonError::into_inner).0 = false;
    let cancelled = || Error::new(ErrorKind::Cancelled, "call was cancelled").into();
    let batch: Vec<_> = QUEUE
        .drain()
        .into_iter()
        .map(|(id, outcome)| (id, outcome.unwrap_or_else(cancelled).deliver().0))
        .collect();
    Reply::of(batch)
}
