//! Delivers the results of asynchronous calls to JavaScript.
//!
//! Each environment (the main thread or a worker) has one queue. Any thread may push a completion,
//! and the first one of a batch wakes the event loop. The client's background thread never runs or
//! waits for JavaScript, so a blocked event loop delays neither renewals nor other environments.

use crate::error::{ErrorInfo, Result};
use crate::table::{Handle, LockTable};
use crate::types::{LogRecord, to_millis};
use fairlock::__internal::{LockRegistry, at_exit};
use fairlock::{Call, CancelHandle};
use napi::bindgen_prelude::{Array, Function, ToNapiValue, Unknown};
use napi::threadsafe_function::{ThreadsafeFunction, ThreadsafeFunctionCallMode};
use napi::{Env, Status};
use napi_derive::napi;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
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

/// All environments share this, so a client is never called, or a lock dropped, under the mutex.
static LOCKS: Mutex<LockTable<CompletionQueue>> = Mutex::new(LockTable::new());

/// Returns a lock and the queue of the environment that owns it.
pub(crate) fn find_lock(handle: Handle) -> Option<(fairlock::Lock, CompletionQueue)> {
    lock(&LOCKS).get(handle)
}

/// Like [`find_lock`], but frees the handle.
pub(crate) fn take_lock(handle: Handle) -> Option<(fairlock::Lock, CompletionQueue)> {
    lock(&LOCKS).remove(handle)
}

/// A weak function: it keeps the event loop alive only while it is referenced.
type Waker = ThreadsafeFunction<(), (), (), Status, false, true>;

type Convert = Box<dyn FnOnce(&Env) -> napi::Result<Unknown<'_>> + Send>;

/// A result that is converted once it reaches the JavaScript thread.
pub(crate) enum CallValue {
    /// Becomes `[handle, key, token, ...]`, with each byte of a key as one Latin-1 character.
    Grant(Undelivered),
    /// Becomes the lock's lease in milliseconds if this has freed the handle, or else the flag,
    /// which is whether the lock was held.
    Release(Handle, bool),
    Other(Convert),
    Failure(Box<ErrorInfo>),
}

impl CallValue {
    pub(crate) fn new<V: ToNapiValue>(convert: impl FnOnce() -> V + Send + 'static) -> Self {
        Self::Other(Box::new(|env| convert().into_unknown(env)))
    }

    pub(crate) fn grant(lock: fairlock::Lock) -> Self {
        Self::Grant(Undelivered(Some(lock)))
    }

    fn failure(error: impl Into<ErrorInfo>) -> Self {
        Self::Failure(Box::new(error.into()))
    }

    fn deliver<'a>(self, env: &'a Env, queue: &CompletionQueue) -> napi::Result<Unknown<'a>> {
        match self {
            Self::Grant(mut grant) => {
                let granted = grant.0.take().expect("only this takes the lock");
                let mut array = env.create_array(3)?;
                for (index, (key, token)) in (1..).step_by(2).zip(granted.tokens()) {
                    array.set(index, env.create_string_latin1(key)?)?;
                    array.set(index + 1, token.get())?;
                }
                let handle = lock(&LOCKS).insert(granted, queue.clone());
                array.set(0, handle)?;
                array.into_unknown(env)
            }
            Self::Release(handle, was_held) => {
                match find_lock(handle).map(|(lock, _)| lock.status()) {
                    Some(status) if status.released => {
                        take_lock(handle);
                        to_millis(status.lease).into_unknown(env)
                    }
                    _ => was_held.into_unknown(env),
                }
            }
            Self::Other(convert) => convert(env),
            Self::Failure(error) => (*error).into_unknown(env),
        }
    }
}

/// Undoes an acquire or attach whose result JavaScript never receives.
pub(crate) struct Undelivered(Option<fairlock::Lock>);

impl Drop for Undelivered {
    fn drop(&mut self) {
        self.0.iter().for_each(fairlock::Lock::discard);
    }
}

/// A shared handle to the queue of one environment.
#[napi]
#[derive(Clone)]
pub(crate) struct CompletionQueue {
    shared: Arc<EnvironmentQueue>,
}

struct EnvironmentQueue {
    /// Never cancel a call or drop a [`CallValue`] under this mutex: both can push a completion.
    state: Mutex<QueueContents>,
    waker: Mutex<Waker>,
    /// The held locks of this environment that no longer have a handle.
    locks: LockRegistry,
}

#[derive(Default)]
struct QueueContents {
    /// The calls that JavaScript is waiting for. Other results are discarded.
    pending: FxHashMap<CallId, Option<CancelHandle>>,
    /// At most one entry per call.
    completed: Vec<(CallId, CallValue)>,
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
            shared: Arc::new(EnvironmentQueue {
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

    /// Removes all completions, and returns three elements for each: its id, error and value.
    ///
    /// A batch of several completions corks this thread, so that the requests of the resumed tasks
    /// are written together. The caller must then call [`uncork`](Self::uncork).
    #[napi(catch_unwind)]
    pub fn drain<'a>(&self, env: &'a Env) -> napi::Result<Array<'a>> {
        let mut state = self.state();
        let mut batch = mem::take(&mut state.completed);
        let mut is_cancelled = |id| state.pending.remove(&id).is_none() && id != LOG_ID;
        let cancelled: Vec<_> = batch.extract_if(.., |(id, _)| is_cancelled(*id)).collect();
        drop(state);
        // This releases the locks that they have acquired.
        drop(cancelled);
        if batch.len() > 1 {
            fairlock::__internal::cork();
        }
        let mut array = env.create_array(3 * batch.len() as u32)?;
        for (index, (id, value)) in (0..).step_by(3).zip(batch) {
            let is_error = matches!(value, CallValue::Failure(_));
            array.set(index, id)?;
            array.set(
                index + if is_error { 1 } else { 2 },
                value.deliver(env, self)?,
            )?;
        }
        Ok(array)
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
        self.submit_with(id, call, |value| CallValue::new(|| convert(value)));
    }

    /// Like `submit`, but `wrap` runs on completion, even if the result is never delivered.
    pub(crate) fn submit_with<T: Send + 'static>(
        &self,
        id: CallId,
        call: Call<T>,
        wrap: impl FnOnce(T) -> CallValue + Send + 'static,
    ) {
        let queue = self.clone();
        let handle = call.submit_inline(move |result| {
            queue.push(id, result.map_or_else(CallValue::failure, wrap))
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
            self.push(LOG_ID, CallValue::new(|| ()));
        }
    }

    fn push(&self, id: CallId, result: CallValue) {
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
        lock(&OPEN_QUEUES).retain(|queue| queue != self);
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
        let held = lock(&LOCKS).remove_all(self);
        for lock in held {
            self.retain(&lock);
        }
        self.shared.locks.release_all(|_| true);
        while let Some(record) = self.next_log() {
            if record.level == "warn" && record.key.is_some() {
                let _ = writeln!(io::stderr(), "FairlockWarning: {}", record.message);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, QueueContents> {
        lock(&self.shared.state)
    }
}

impl PartialEq for CompletionQueue {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}

/// Completes one call, from any thread.
pub(crate) struct Completer {
    queue: CompletionQueue,
    id: CallId,
}

impl Completer {
    pub(crate) fn complete<V: ToNapiValue + Send + 'static>(self, result: Result<V>) {
        let value = result.map_or_else(CallValue::failure, |value| CallValue::new(|| value));
        self.queue.push(self.id, value);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
