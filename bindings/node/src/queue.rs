//! Delivers the results in the core's completion queue to JavaScript. Each environment (the main
//! thread or a worker) has one queue.
//!
//! 1. `lib/queue.js` picks a [`CallId`] and calls a method of the addon, which submits the call.
//! 2. The call's result is queued as a [`CallValue`], usually by the background thread. This is its
//!    *completion*. If the queue was empty, the [`Waker`] schedules `onReady` on the event loop.
//! 3. JavaScript calls [`CompletionQueue::drain`], which *delivers* the completions: it converts
//!    them to JavaScript values and returns them as one batch.
//!
//! Log records wait in a separate buffer. A batch only announces them, and JavaScript then fetches
//! them one by one. They are held back while a completion that reports the loss of a lock is
//! undelivered, so that a record does not overtake the loss that it reports.

use crate::batch::{Batch, Push};
use crate::error::{ErrorInfo, Result};
use crate::types::{LogRecord, to_millis};
use fairlock::__internal::queue::{self, Completer, LockNumber, UndeliveredLock};
use fairlock::{Call, Lock};
use napi::bindgen_prelude::{Array, Function, ToNapiValue, Unknown};
use napi::threadsafe_function::{ThreadsafeFunction, ThreadsafeFunctionCallMode};
use napi::{Env, Status};
use napi_derive::napi;
use std::iter;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Assigned by `lib/queue.js` and never reused.
pub(crate) type CallId = i64;

/// The id of the completion that announces log records.
const LOG_ID: CallId = -1;

/// A weak function: it keeps the event loop alive only while it is referenced.
type Waker = ThreadsafeFunction<(), (), (), Status, false, true>;

/// Builds the JavaScript value of a result.
type Convert = Box<dyn FnOnce(&Env) -> napi::Result<Unknown<'_>> + Send>;

type Queue = queue::CompletionQueue<CallValue>;

/// A result that is converted once it reaches the JavaScript thread.
pub(crate) enum CallValue {
    /// See [`Batch::add_grant`].
    Grant(UndeliveredLock),
    /// The result of a release. If it is confirmed and the lock was still held, delivery frees the
    /// handle, and the value is the lock's lease in milliseconds, which JavaScript can no longer
    /// query. Otherwise the handle stays valid, and the value is `was_held`.
    Release { handle: LockNumber, was_held: bool },
    /// Any other successful result.
    Other(Convert),
    /// Becomes the error of the completion instead of its value.
    Failure(Box<ErrorInfo>),
}

impl CallValue {
    pub(crate) fn new<V: ToNapiValue>(convert: impl FnOnce() -> V + Send + 'static) -> Self {
        Self::Other(Box::new(|env| convert().into_unknown(env)))
    }

    pub(crate) fn grant(lock: Lock) -> Self {
        Self::Grant(lock.into())
    }

    pub(crate) fn from_result<V: ToNapiValue + Send + 'static>(result: Result<V>) -> Self {
        match result {
            Ok(value) => Self::new(|| value),
            Err(error) => Self::Failure(Box::new(error)),
        }
    }

    /// Adds the result to `batch`. This also assigns the handle of a grant, or frees that of a
    /// release.
    fn deliver(self, id: CallId, batch: &mut Batch<'_>, queue: &Queue) -> napi::Result<()> {
        match self {
            Self::Grant(grant) => {
                let (handle, lock) = queue.deliver(grant).expect("Node.js does not fork");
                batch.add_grant(id, handle, &lock)
            }
            Self::Release { handle, was_held } => match queue.free_if_released(handle) {
                Some(lease) => batch.add_value(id, to_millis(lease)),
                None => batch.add_value(id, was_held),
            },
            Self::Other(convert) => batch.add_value(id, convert(batch.env())?),
            Self::Failure(error) => batch.add_error(id, *error),
        }
    }
}

impl From<fairlock::Error> for CallValue {
    fn from(error: fairlock::Error) -> Self {
        Self::Failure(Box::new(error.into()))
    }
}

/// Counts a loss from its completion until it is delivered or discarded.
struct UndeliveredLoss(Arc<AtomicUsize>);

impl UndeliveredLoss {
    fn new(count: Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for UndeliveredLoss {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A shared handle to the queue of one environment.
#[napi]
#[derive(Clone)]
pub(crate) struct CompletionQueue {
    pub(crate) inner: Arc<Queue>,
    waker: Arc<Mutex<Waker>>,
    /// The number of [`UndeliveredLoss`]es. Log records wait while there are any.
    undelivered_losses: Arc<AtomicUsize>,
}

#[napi]
impl CompletionQueue {
    /// Creates a queue that calls `on_ready` from the event loop when it needs draining.
    #[napi(constructor, catch_unwind)]
    pub fn new(env: &Env, on_ready: Function<(), ()>) -> napi::Result<Self> {
        let waker = on_ready
            .build_threadsafe_function::<()>()
            .weak::<true>()
            .build_callback(|_| Ok(()))?;
        let waker = Arc::new(Mutex::new(waker));

        let shared_waker = waker.clone();
        let inner = Queue::new(move || {
            let waker = shared_waker.lock().unwrap_or_else(PoisonError::into_inner);
            // This fails only while the environment exits, and `close` then drops the result.
            waker.call((), ThreadsafeFunctionCallMode::NonBlocking);
        });

        env.add_env_cleanup_hook(inner.clone(), |queue| close(&queue))?;
        // Cleanup hooks do not run after `process.exit()` or an uncaught exception.
        inner.at_exit(close);

        Ok(Self {
            inner,
            waker,
            undelivered_losses: Arc::default(),
        })
    }

    /// Removes all completions, and returns them as a [`Batch`].
    ///
    /// A batch of several completions corks this thread, so that the requests of the resumed tasks
    /// are written together. The caller must then call [`uncork`](Self::uncork).
    #[napi(catch_unwind)]
    pub fn drain<'a>(&self, env: &'a Env, push: Push<'a>) -> napi::Result<Array<'a>> {
        let completed = self.inner.drain();
        // Check for log records after the drain. A record sends no wake-up while completions are
        // queued, so an earlier check could miss one that nothing would announce later.
        let has_logs = self.inner.has_logs();

        // A cancelled call has no value, and is left out of the batch.
        let results = completed
            .iter()
            .filter(|(_, value)| value.is_some())
            .count();
        let count = results + usize::from(has_logs);
        if count > 1 {
            fairlock::__internal::cork();
        }

        let completions = completed
            .into_iter()
            .filter_map(|(id, value)| Some((id as CallId, value?)));
        let announcement = has_logs.then(|| (LOG_ID, CallValue::new(|| ())));
        let mut batch = Batch::new(env, count);
        for (id, value) in completions.chain(announcement) {
            value.deliver(id, &mut batch, &self.inner)?;
        }
        batch.into_array(push)
    }

    /// Writes the requests that were buffered since [`drain`](Self::drain).
    #[napi(catch_unwind)]
    pub fn uncork(&self) {
        fairlock::__internal::uncork();
    }

    /// Cancels a call and discards its result, even if that is already queued.
    #[napi(catch_unwind)]
    pub fn cancel(&self, id: CallId) {
        self.inner.cancel(id as u64);
    }

    /// Removes the oldest log record. Returns `None` while any loss is undelivered; the
    /// [`drain`](Self::drain) that delivers the loss announces the records again.
    #[napi(catch_unwind)]
    pub fn next_log(&self) -> Option<LogRecord> {
        if !self.has_publishable_logs() {
            return None;
        }
        self.inner.next_log().map(LogRecord::from)
    }

    /// Removes the oldest log record without waiting for losses, which an exiting process no longer
    /// delivers.
    #[napi(catch_unwind)]
    pub fn next_log_at_exit(&self) -> Option<LogRecord> {
        self.inner.next_log().map(LogRecord::from)
    }

    /// Sets whether the queue keeps the event loop alive.
    #[napi(catch_unwind)]
    pub fn set_referenced(&self, env: &Env, referenced: bool) -> napi::Result<()> {
        let mut waker = self.waker.lock().unwrap_or_else(PoisonError::into_inner);
        #[expect(deprecated, reason = "napi has no other way to toggle a weak function")]
        if referenced {
            waker.refer(env)
        } else {
            waker.unref(env)
        }
    }
}

impl CompletionQueue {
    /// Starts a client call. `convert` maps its result to a JavaScript type on delivery.
    pub(crate) fn submit<T: Send + 'static, V: ToNapiValue>(
        &self,
        id: CallId,
        call: Call<T>,
        convert: impl FnOnce(T) -> V + Send + 'static,
    ) {
        self.submit_with(id, call, |value| CallValue::new(|| convert(value)));
    }

    /// Like `submit`, but `wrap` runs on completion, even if the result is never delivered.
    pub(crate) fn submit_with<T: Send + 'static>(
        &self,
        id: CallId,
        call: Call<T>,
        wrap: impl FnOnce(T) -> CallValue + Send + 'static,
    ) {
        self.inner.submit(id as u64, call, |result| match result {
            Ok(value) => wrap(value),
            Err(error) => CallValue::from(error),
        });
    }

    /// Starts a call that waits for the end of a lock. A loss holds log records back until it is
    /// delivered.
    pub(crate) fn submit_wait_lost(&self, id: CallId, call: Call<Option<fairlock::Error>>) {
        let count = self.undelivered_losses.clone();
        self.submit_with(id, call, |loss| {
            let undelivered = loss.is_some().then(|| UndeliveredLoss::new(count));
            CallValue::new(|| {
                drop(undelivered);
                loss.map(ErrorInfo::from)
            })
        });
    }

    /// Registers an operation that cannot be cancelled.
    pub(crate) fn register(&self, id: CallId) -> Completer<CallValue> {
        self.inner.register(id as u64)
    }

    /// Returns whether there are log records, and no loss of any lock is undelivered.
    fn has_publishable_logs(&self) -> bool {
        // The order matters. The core buffers a record before it completes the loss that the record
        // reports, and `has_logs` is false in between. So read the count only after `has_logs`.
        self.inner.has_logs() && self.undelivered_losses.load(Ordering::SeqCst) == 0
    }
}

/// Ends the clients of an environment that can no longer run JavaScript, and prints the remaining
/// warnings.
///
/// This runs from native hooks. A listener for the process's `exit` event would be too early: it
/// would stop renewal before the application's later listeners have finished.
fn close(queue: &Queue) {
    queue.close();
    queue::print_warnings("FairlockWarning", iter::from_fn(|| queue.next_log()));
}
