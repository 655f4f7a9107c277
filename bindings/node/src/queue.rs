//! Delivers the results of asynchronous calls to JavaScript.
//!
//! Each environment (the main thread or a worker) has one queue. Any thread may push a completion,
//! and the first one of a batch wakes the event loop. The client's background thread never runs or
//! waits for JavaScript, so a blocked event loop delays neither renewals nor other environments.

use crate::error::{ErrorInfo, Result};
use crate::types::LogRecord;
use fairlock::__internal::{LockRegistry, at_exit};
use fairlock::{Call, CancelHandle};
use napi::bindgen_prelude::{FnArgs, Function, ToNapiValue, Unknown};
use napi::threadsafe_function::{ThreadsafeFunction, ThreadsafeFunctionCallMode};
use napi::{Env, Status};
use napi_derive::napi;
use std::collections::{HashMap, VecDeque};
use std::convert::identity;
use std::io::{self, Write};
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

/// Assigned by `lib/queue.js` and never reused.
pub(crate) type CallId = i64;

/// The id of the completion that announces log records.
const LOG_ID: CallId = -1;
/// Further records are counted and dropped.
const MAX_QUEUED_LOGS: usize = 1024;

/// The queues of the environments that have not exited.
static OPEN_QUEUES: Mutex<Vec<CompletionQueue>> = Mutex::new(Vec::new());

/// A weak function: it keeps the event loop alive only while it is referenced.
type Waker = ThreadsafeFunction<(), (), (), Status, false, true>;

/// A result that is converted once it reaches the JavaScript thread.
type Value = Box<dyn FnOnce(&Env) -> napi::Result<Unknown<'_>> + Send>;

/// The JavaScript callback `(id, error, value)`.
type OnComplete<'a> = Function<'a, FnArgs<(CallId, Option<ErrorInfo>, Option<Unknown<'a>>)>>;

/// A shared handle to the queue of one environment.
#[napi]
#[derive(Clone)]
pub(crate) struct CompletionQueue {
    shared: Arc<Shared>,
}

struct Shared {
    /// Never cancel a call or drop a [`Value`] under this mutex: both can push a completion.
    state: Mutex<State>,
    waker: Mutex<Waker>,
    /// The locks that have been delivered to this environment and are still held.
    locks: LockRegistry,
}

#[derive(Default)]
struct State {
    /// The calls that JavaScript is waiting for. Other results are discarded.
    pending: HashMap<CallId, Option<CancelHandle>>,
    /// At most one entry per call.
    completed: Vec<(CallId, Result<Value>)>,
    logs: VecDeque<LogRecord>,
    dropped_logs: u64,
    /// Set when the environment exits.
    closed: bool,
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
        let queue = Self {
            shared: Arc::new(Shared {
                state: Mutex::default(),
                waker: Mutex::new(waker),
                locks: LockRegistry::new(),
            }),
        };
        env.add_env_cleanup_hook(queue.clone(), |queue| queue.close())?;
        // Cleanup hooks do not run after `process.exit()` or an uncaught exception.
        extern "C" fn close_all() {
            let queues = mem::take(&mut *lock(&OPEN_QUEUES));
            queues.iter().for_each(CompletionQueue::close);
        }
        static REGISTERED: Once = Once::new();
        REGISTERED.call_once(|| at_exit(close_all));
        lock(&OPEN_QUEUES).push(queue.clone());
        Ok(queue)
    }

    /// Passes each completion to `on_complete`.
    ///
    /// A batch of several completions corks this thread, so that the requests of the resumed tasks
    /// are written together. Returns whether the caller must call [`uncork`](Self::uncork).
    #[napi(catch_unwind)]
    pub fn drain<'a>(&self, env: &'a Env, on_complete: OnComplete<'a>) -> napi::Result<bool> {
        let batch = mem::take(&mut self.state().completed);
        let corked = batch.len() > 1;
        if corked {
            fairlock::__internal::cork();
        }
        for (id, result) in batch {
            let pending = self.state().pending.remove(&id);
            if pending.is_none() && id != LOG_ID {
                // The call was cancelled. If it acquired a lock, dropping the result releases it.
                continue;
            }
            let arguments = match result {
                Ok(value) => (id, None, Some(value(env)?)),
                Err(error) => (id, Some(error), None),
            };
            on_complete.call(arguments.into())?;
        }
        Ok(corked)
    }

    /// Writes the requests that were buffered since [`drain`](Self::drain).
    #[napi(catch_unwind)]
    pub fn uncork(&self) {
        fairlock::__internal::uncork();
    }

    /// Cancels a call and discards its result, even if that is already queued.
    #[napi(catch_unwind)]
    pub fn cancel(&self, id: CallId) {
        let handle = self.state().pending.remove(&id).flatten();
        if let Some(handle) = handle {
            handle.cancel();
        }
    }

    /// Removes the oldest log record.
    #[napi(catch_unwind)]
    pub fn next_log(&self) -> Option<LogRecord> {
        let mut state = self.state();
        state.logs.pop_front().or_else(|| {
            let count = mem::take(&mut state.dropped_logs);
            let message = format!("dropped {count} log records because the event loop is too slow");
            (count > 0).then(|| LogRecord::warning("log_dropped", None, message))
        })
    }

    /// Sets whether the queue keeps the event loop alive.
    #[napi(catch_unwind)]
    pub fn set_referenced(&self, env: &Env, referenced: bool) -> napi::Result<()> {
        let mut waker = lock(&self.shared.waker);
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
        self.submit_guarded(id, call, identity, convert);
    }

    /// Like `submit`, but first passes the result to `guard`, even if it is never delivered.
    pub(crate) fn submit_guarded<T: Send + 'static, G: Send + 'static, V: ToNapiValue>(
        &self,
        id: CallId,
        call: Call<T>,
        guard: fn(T) -> G,
        convert: impl FnOnce(G) -> V + Send + 'static,
    ) {
        let queue = self.clone();
        let defer = |value| -> Value { Box::new(|env| convert(value).into_unknown(env)) };
        let handle = call.submit_inline(move |result| {
            queue.push(id, result.map(guard).map(defer).map_err(Into::into))
        });
        // The call may have completed already, but only this thread drains the queue.
        self.state().pending.insert(id, Some(handle));
    }

    /// Registers an operation that cannot be cancelled.
    pub(crate) fn register(&self, id: CallId) -> Completer {
        self.state().pending.insert(id, None);
        Completer {
            queue: self.clone(),
            id,
        }
    }

    /// Keeps `lock` held until it is released, detached or lost, or the environment exits.
    pub(crate) fn retain(&self, lock: &fairlock::Lock) {
        self.shared.locks.insert(lock, 0);
    }

    pub(crate) fn log_from_client(&self, record: &fairlock::LogRecord) {
        self.log_within(record.queue_limit(MAX_QUEUED_LOGS), record.into());
    }

    pub(crate) fn log(&self, record: LogRecord) {
        self.log_within(MAX_QUEUED_LOGS, record);
    }

    fn log_within(&self, limit: usize, record: LogRecord) {
        let mut state = self.state();
        if state.logs.len() >= limit {
            state.dropped_logs += 1;
            return;
        }
        state.logs.push_back(record);
        if state.logs.len() == 1 {
            drop(state);
            self.push(LOG_ID, Ok(Box::new(|env| ().into_unknown(env))));
        }
    }

    fn push(&self, id: CallId, result: Result<Value>) {
        let is_first = {
            let mut state = self.state();
            if state.closed {
                return;
            }
            state.completed.push((id, result));
            state.completed.len() == 1
        };
        if is_first {
            // This fails only while the environment exits, and `close` then drops the result.
            lock(&self.shared.waker).call((), ThreadsafeFunctionCallMode::NonBlocking);
        }
    }

    /// Cancels pending calls and releases the environment's locks, blocking for at most 1 s.
    ///
    /// This runs once the environment can no longer run JavaScript. An `exit` listener would
    /// release the locks before the application's later listeners have finished.
    fn close(&self) {
        lock(&OPEN_QUEUES).retain(|queue| !Arc::ptr_eq(&queue.shared, &self.shared));
        let mut state = self.state();
        state.closed = true;
        let (pending, undelivered) = (
            mem::take(&mut state.pending),
            mem::take(&mut state.completed),
        );
        drop(state);
        pending
            .into_values()
            .flatten()
            .for_each(|call| call.cancel());
        drop(undelivered);
        self.shared.locks.release_all(|_| true);
        while let Some(record) = self.next_log() {
            if record.level == "warn" && record.key.is_some() {
                let _ = writeln!(io::stderr(), "FairlockWarning: {}", record.message);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.shared.state)
    }
}

/// Completes one call, from any thread.
pub(crate) struct Completer {
    queue: CompletionQueue,
    id: CallId,
}

impl Completer {
    pub(crate) fn complete<V: ToNapiValue + Send + 'static>(self, result: Result<V>) {
        let result = result.map(|value| -> Value { Box::new(|env| value.into_unknown(env)) });
        self.queue.push(self.id, result);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
