//! Delivers the results in the core's completion queue to `Poller.java`.
//!
//! Java submits a call under an ID. The thread that completes the call pushes an [`Outcome`] to
//! [`QUEUE`], which signals [`READY`]. Java's poller thread waits for that signal in [`poll`],
//! drains the queue, and returns each outcome as an encoded reply with its ID.

use crate::error::Failure;
use crate::log;
use crate::table::access;
use crate::wire::{Encode, Encoder, Reply};
use fairlock::__internal::ErrorExt;
use fairlock::__internal::queue::{CompletionId, CompletionQueue, LockNumber, UndeliveredLock};
use fairlock::{Call, Error, ErrorKind, Lock, Token};
use std::sync::{Arc, Condvar, LazyLock, Mutex, PoisonError};
use std::time::Duration;

/// How often an idle poller checks whether it is still needed.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Set when the queue has completions, and cleared by the poller.
static IS_READY: Mutex<bool> = Mutex::new(false);
static READY: Condvar = Condvar::new();

/// Each class loader has its own copy of the library, and so its own queue.
pub(crate) static QUEUE: LazyLock<Arc<CompletionQueue<Outcome>>> = LazyLock::new(|| {
    let queue = CompletionQueue::new(|| {
        *access(&IS_READY) = true;
        READY.notify_one();
    });

    // End the clients in an exit handler of the process, which runs after the JVM has stopped its
    // threads. A Java shutdown hook would end them while other hooks still use them.
    queue.at_exit(|queue| log::print_remaining_after(|| queue.close()));
    queue
});

/// A result that waits for the poller.
///
/// A grant stays an [`UndeliveredLock`] until the poller takes it. If its call is cancelled before
/// then, the queue drops the outcome, which undoes the acquire or the attach.
pub(crate) enum Outcome {
    /// Becomes an optional [`GrantedLock`].
    Grant(UndeliveredLock),
    /// Becomes a [`Release`].
    Release { number: LockNumber, was_held: bool },
    /// Is delivered unchanged.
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

    /// Encodes the outcome when the poller takes it. This gives a granted lock its number, and
    /// frees the number of a lock whose release was confirmed.
    fn deliver(self) -> Reply {
        match self {
            Self::Grant(grant) => {
                let (number, lock) = QUEUE.deliver(grant).expect("a JVM does not fork");
                let tokens = lock.tokens().map(|(key, token)| KeyAndToken { key, token });
                Reply::of(Some(GrantedLock {
                    number,
                    tokens: tokens.collect(),
                }))
            }
            Self::Release { number, was_held } => {
                let freed = QUEUE.free_if_released(number).is_some();
                Reply::of(Release { was_held, freed })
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

/// The result of an acquire, from which Java creates a `LockHandle`.
struct GrantedLock<'a> {
    number: LockNumber,
    tokens: Vec<KeyAndToken<'a>>,
}

impl Encode for GrantedLock<'_> {
    fn encode(&self, out: &mut Encoder) {
        out.field("lock", self.number);
        out.field("grants", &self.tokens);
    }
}

/// One key of a lock, with its fencing token.
struct KeyAndToken<'a> {
    key: &'a [u8],
    token: Token,
}

impl Encode for KeyAndToken<'_> {
    fn encode(&self, out: &mut Encoder) {
        out.field("key", self.key);
        out.field("token", self.token);
    }
}

/// The result of `lock.release` and `lock.finish`.
struct Release {
    was_held: bool,
    /// Whether the release has freed the lock's number.
    freed: bool,
}

impl Encode for Release {
    fn encode(&self, out: &mut Encoder) {
        out.field("wasHeld", self.was_held);
        out.field("freed", self.freed);
    }
}

/// An item of the list that [`poll`] returns.
struct Completion {
    id: CompletionId,
    reply: Reply,
}

impl Encode for Completion {
    fn encode(&self, out: &mut Encoder) {
        out.field("id", self.id);
        out.field("reply", &self.reply);
    }
}

/// Starts a call whose result Java receives unchanged.
pub(crate) fn submit<T: Encode + Send + 'static>(id: CompletionId, call: Call<T>) {
    submit_with(id, call, Outcome::of);
}

/// Starts a call whose result `wrap` converts.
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

/// Waits for completions, and returns them as an encoded list, which is empty after a timeout.
pub(crate) fn poll() -> Vec<u8> {
    wait_until_ready();

    let mut batch = Encoder::new();
    for (id, outcome) in QUEUE.drain() {
        // A cancelled call has no outcome, but Java expects a reply for each ID.
        let outcome = outcome
            .unwrap_or_else(|| Error::new(ErrorKind::Cancelled, "call was cancelled").into());
        let reply = outcome.deliver();
        batch.item(Completion { id, reply });
    }
    batch.finish()
}

/// Waits at most [`POLL_TIMEOUT`] for the queue's signal, and clears it.
fn wait_until_ready() {
    let (mut is_ready, _) = READY
        .wait_timeout_while(access(&IS_READY), POLL_TIMEOUT, |is_ready| !*is_ready)
        .unwrap_or_else(PoisonError::into_inner);
    *is_ready = false;
}
