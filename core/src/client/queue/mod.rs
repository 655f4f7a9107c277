//! The completion queue, through which a binding receives the results of asynchronous calls.
//!
//! 1. The binding [submits](CompletionQueue::submit) a call under an ID of its choice.
//! 2. The thread that completes the call pushes a *completion*, which is that ID with the result.
//!    If the queue had no completions, this wakes the *consumer*: the binding's event loop or
//!    thread.
//! 3. The consumer [drains](CompletionQueue::drain) all completions as one batch.
//!
//! The I/O thread never runs or waits for the other language, so a blocked event loop delays
//! neither renewals nor other queues. Only a grant that stays in the queue for [`COLLECT_TIMEOUT`]
//! is no longer renewed. Its [`Delivery`] then replaces it with an error.
//!
//! A granted lock travels through the queue as an [`UndeliveredLock`], so that its grant is undone
//! if the result is dropped. The binding can [deliver](CompletionQueue::deliver) it to obtain a
//! [`LockNumber`]. The queue then owns the lock until the binding frees that number.
//!
//! Log records wait in a separate buffer. They are *announced*, by a wake-up and by
//! [`CompletionQueue::has_logs`], only once the completions that accompany them are queued. See
//! [`LogHold`].

mod log;
#[cfg(all(test, feature = "server"))]
mod tests;

pub use super::group::ClientGroup;
pub use log::{LogBuffer, print_warnings};

use super::call::{Call, CancelHandle};
use super::delivery::Delivery;
use super::lock::Lock;
use crate::sys::fork::{self, PerProcess};
use crate::sys::{clock, thread};
use fairlock_session::{
    COLLECT_TIMEOUT, Error, ErrorExt, ErrorKind, LogLevel, LogRecord, Timestamp,
};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// An event loop collects log records only between its tasks, so the buffer must be large enough
/// for the records of a burst of calls.
const MAX_QUEUED_LOGS: usize = 10_000;

/// Identifies a call in its queue. The binding chooses the ID, and must never reuse it.
pub type CompletionId = u64;

/// Identifies a lock that the queue owns. A binding uses this where creating a native object for
/// each lock would cost more than the acquire itself.
pub type LockNumber = u64;

type ExitAction = Box<dyn FnOnce() + Send>;

/// Returns the actions that close the open queues when the process exits, by queue address.
fn exit_actions() -> MutexGuard<'static, BTreeMap<usize, ExitAction>> {
    static ACTIONS: PerProcess<Mutex<BTreeMap<usize, ExitAction>>> = PerProcess::new();
    lock_ignoring_poison(ACTIONS.get_or_init(Mutex::default))
}

/// Holds results of type `T` and log records until the binding collects them, and the locks that
/// the binding refers to by number.
///
/// Dropping the queue cancels its calls and discards their results. In a forked child, the queue
/// appears empty.
pub struct CompletionQueue<T> {
    /// Never call a client, or drop a result or a lock, while holding this mutex. Each of those can
    /// push a completion, which would deadlock.
    state: Mutex<State<T>>,
    wake: Box<dyn Fn() + Send + Sync>,
    clients: ClientGroup,
    fork_generation: u32,
}

struct State<T> {
    /// The operations that have been neither cancelled nor drained.
    pending: FxHashMap<CompletionId, Pending>,
    /// The results that have not been drained, including those of cancelled calls.
    completed: Vec<Completion<T>>,
    /// When the grants among those results become overdue. It counts from the first of them.
    /// Otherwise each of a hung loop's waiters on one key would block that key for a whole timeout.
    collect_by: Option<Timestamp>,
    logs: LogBuffer,
    /// The number of live [`LogHold`]s.
    log_holds: usize,
    /// The delivered locks whose numbers have not been freed.
    locks: FxHashMap<LockNumber, Lock>,
    last_lock_number: LockNumber,
    closed: bool,
}

/// A result that waits for the consumer.
struct Completion<T> {
    id: CompletionId,
    result: T,
    /// Set if the result contains a new lock.
    delivery: Option<Arc<Delivery>>,
}

/// An operation whose result the binding still wants.
enum Pending {
    /// It has a [`Completer`], but no handle with which the queue could stop it.
    Registered,
    /// [`CompletionQueue::submit`] has started its call.
    Started(CancelHandle),
}

impl Pending {
    fn cancel(&self) {
        if let Self::Started(call) = self {
            call.cancel();
        }
    }
}

impl<T: From<Error> + Send + 'static> CompletionQueue<T> {
    /// Creates a queue. It calls `wake`, on any thread, for the first completion of each batch and
    /// for new log records. `wake` must not block.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                pending: FxHashMap::default(),
                completed: Vec::new(),
                collect_by: None,
                logs: LogBuffer::new(MAX_QUEUED_LOGS),
                log_holds: 0,
                locks: FxHashMap::default(),
                last_lock_number: 0,
                closed: false,
            }),
            wake: Box::new(wake),
            clients: ClientGroup::default(),
            fork_generation: fork::generation(),
        })
    }

    /// Returns the group of clients that [`Self::close`] ends.
    pub fn clients(&self) -> &ClientGroup {
        &self.clients
    }

    /// Starts `call`, and later queues its result under `id`.
    ///
    /// `wrap` converts the result. It runs on the thread that completes the call, even after
    /// [`Self::cancel`].
    pub fn submit<R: Send + 'static>(
        self: &Arc<Self>,
        id: CompletionId,
        call: Call<R>,
        wrap: impl FnOnce(Result<R, Error>) -> T + Send + 'static,
    ) {
        // The call can complete before its submission returns, so it must be registered first.
        let mut completer = self.register(id);
        let cancel = call.submit_for_delivery(move |result, delivery| {
            let result = wrap(result);
            completer.push(|| result, delivery);
        });

        if let Some(mut state) = self.state()
            && let Some(slot) = state.pending.get_mut(&id)
        {
            *slot = Pending::Started(cancel);
            return;
        }

        // The entry is gone. Either another thread has cancelled the call or closed the queue, and
        // found no cancel handle yet, so cancel on its behalf. Or the result has already been
        // drained, and this has no effect.
        cancel.cancel();
    }

    /// Registers an operation that the binding completes itself.
    pub fn register(self: &Arc<Self>, id: CompletionId) -> Completer<T> {
        if let Some(mut state) = self.state() {
            state.pending.insert(id, Pending::Registered);
        }
        Completer(Some((Arc::downgrade(self), id)))
    }

    /// Cancels a call and discards its result, even if that is already queued.
    pub fn cancel(&self, id: CompletionId) {
        let pending = self.state().and_then(|mut state| state.pending.remove(&id));
        if let Some(pending) = pending {
            pending.cancel();
        }
    }

    /// Removes all completions. Until the queue is closed, each call has exactly one, whose result
    /// is `None` if the call was cancelled, and an error if the client has abandoned its grant.
    pub fn drain(&self) -> Vec<(CompletionId, Option<T>)> {
        // Dropping a result can call a client. This is declared before `state`, so that the
        // unwanted results are dropped after the mutex is unlocked.
        let mut unwanted = Vec::new();
        let Some(mut state) = self.state() else {
            return Vec::new();
        };

        state.collect_by = None;
        let completed = mem::take(&mut state.completed);

        let mut results = Vec::with_capacity(completed.len());
        for completion in completed {
            let id = completion.id;
            if state.pending.remove(&id).is_none() {
                unwanted.push(completion.result);
                results.push((id, None));
            } else if let Some(delivery) = completion.delivery
                && let Err(error) = delivery.collect()
            {
                unwanted.push(completion.result);
                results.push((id, Some(error.into())));
            } else {
                results.push((id, Some(completion.result)));
            }
        }
        results
    }

    /// Adds a log record, or drops and counts it if too many are waiting. The record is not
    /// announced until the returned hold is dropped.
    pub fn log(self: &Arc<Self>, record: &LogRecord) -> LogHold<T> {
        if let Some(mut state) = self.state() {
            state.log_holds += 1;
            state.logs.push(record);
        }
        LogHold(self.clone())
    }

    /// Returns whether there are log records, and all completions that accompany them are queued.
    pub fn has_logs(&self) -> bool {
        self.state()
            .is_some_and(|state| state.log_holds == 0 && !state.logs.is_empty())
    }

    /// Removes the oldest log record.
    pub fn next_log(&self) -> Option<LogRecord> {
        self.state()?.logs.pop()
    }

    /// Stores a granted lock under a number that is never reused. Returns the number and another
    /// handle to the lock, or `None` in a forked child.
    pub fn deliver(&self, mut grant: UndeliveredLock) -> Option<(LockNumber, Lock)> {
        let mut state = self.state()?;
        let lock = grant.0.take()?;

        state.last_lock_number += 1;
        let number = state.last_lock_number;
        state.locks.insert(number, lock.share());
        Some((number, lock))
    }

    /// Returns a lock, unless its number has been freed.
    pub fn get_lock(&self, number: LockNumber) -> Option<Lock> {
        self.state()?.locks.get(&number).map(Lock::share)
    }

    /// Frees the number of a lock if its release was confirmed, and returns the lock's lease.
    /// Returns `None` if the release was not confirmed, or the number is already free.
    ///
    /// The state of a released lock can no longer change, so the binding needs only the lease to
    /// answer later queries itself.
    pub fn free_if_released(&self, number: LockNumber) -> Option<Duration> {
        let status = self.get_lock(number)?.status();
        if !status.released {
            return None;
        }

        self.take_lock(number).map(|_| status.lease)
    }

    /// Frees the number of a lock that the application never received, and undoes its grant.
    pub fn discard(&self, number: LockNumber) {
        if let Some(lock) = self.take_lock(number) {
            lock.discard();
        }
    }

    /// Frees the number of a lock that was garbage collected. A held lock stays held, with a warning.
    pub fn free_collected(self: &Arc<Self>, number: LockNumber) {
        let Some(lock) = self.take_lock(number) else {
            return;
        };

        if let Some(outcome) = lock.handle_collected() {
            let key = lock.key();
            let message = format!(
                "lock {key:?} was garbage collected without release() or detach(); {outcome}"
            );
            let mut record = LogRecord::new(LogLevel::Warn, "lock_discarded", &message);
            record.key = Some(lock.key_bytes().to_vec());
            self.log(&record);
        }
    }

    /// Cancels the pending calls, discards their results and ends the clients, blocking for at most
    /// 1 s. The locks that were delivered are left to expire.
    pub fn close(&self) {
        // The exit action owns a reference to this queue. Two statements are needed, so that the
        // action is dropped after the mutex of `exit_actions` is unlocked.
        let exit_action = exit_actions().remove(&self.address());
        drop(exit_action);

        let Some(mut state) = self.state() else {
            return;
        };
        state.closed = true;
        let pending = mem::take(&mut state.pending);
        let undelivered = mem::take(&mut state.completed);
        let locks = mem::take(&mut state.locks);
        drop(state);

        // Cancel the calls and undo the undelivered grants first, so that the exit below waits for
        // the resulting requests.
        pending.values().for_each(Pending::cancel);
        drop(undelivered);
        // The application may still be working under the delivered locks. Treating them as garbage
        // collected keeps them from being released when `locks` is dropped.
        for lock in locks.values() {
            lock.handle_collected();
        }

        self.clients.exit();
    }

    /// Runs `close` when the process exits, and keeps the queue alive until it is closed. Closing
    /// the queue earlier cancels this.
    ///
    /// `close` must call [`Self::close`], and can then write the remaining log records.
    pub fn at_exit(self: &Arc<Self>, close: fn(&Self)) {
        extern "C" fn close_all() {
            let actions = mem::take(&mut *exit_actions());
            actions.into_values().for_each(|close| close());
        }

        static REGISTERED: AtomicBool = AtomicBool::new(false);
        if !REGISTERED.swap(true, Ordering::Relaxed) {
            thread::at_exit(close_all);
        }

        let queue = self.clone();
        exit_actions().insert(self.address(), Box::new(move || close(&queue)));
    }

    /// Returns whether the queue belongs to the parent of this forked process.
    pub fn is_inherited(&self) -> bool {
        self.fork_generation != fork::generation()
    }

    /// Identifies the queue in [`exit_actions`].
    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn take_lock(&self, number: LockNumber) -> Option<Lock> {
        self.state()?.locks.remove(&number)
    }

    /// Queues a result, and wakes the consumer if the result starts a batch. A closed or inherited
    /// queue drops the result.
    fn push(&self, completion: Completion<T>) {
        let Some(mut state) = self.state().filter(|state| !state.closed) else {
            return;
        };

        if let Some(delivery) = &completion.delivery {
            let timeout = || Timestamp(clock::now()) + COLLECT_TIMEOUT;
            delivery.begin(*state.collect_by.get_or_insert_with(timeout));
        }

        state.completed.push(completion);
        let is_first = state.completed.len() == 1;
        drop(state);

        if is_first {
            (self.wake)();
        }
    }

    /// Locks the state. Returns `None` in a forked child, where the mutex may be locked forever.
    fn state(&self) -> Option<MutexGuard<'_, State<T>>> {
        (!self.is_inherited()).then(|| lock_ignoring_poison(&self.state))
    }
}

impl<T> Drop for CompletionQueue<T> {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(PoisonError::into_inner);
        state.pending.values().for_each(Pending::cancel);
    }
}

/// Queues exactly one result, from any thread. Dropping it unused queues a `Cancelled` error.
pub struct Completer<T: From<Error> + Send + 'static>(
    Option<(Weak<CompletionQueue<T>>, CompletionId)>,
);

impl<T: From<Error> + Send + 'static> Completer<T> {
    /// Queues the result.
    pub fn complete(mut self, result: T) {
        self.push(|| result, None);
    }

    /// Queues `result()`, unless a result was queued before or the queue has been dropped.
    fn push(&mut self, result: impl FnOnce() -> T, delivery: Option<Arc<Delivery>>) {
        if let Some((queue, id)) = self.0.take()
            && let Some(queue) = queue.upgrade()
        {
            queue.push(Completion {
                id,
                result: result(),
                delivery,
            });
        }
    }
}

impl<T: From<Error> + Send + 'static> Drop for Completer<T> {
    fn drop(&mut self) {
        let error = || Error::new(ErrorKind::Cancelled, "call ended without a result").into();
        self.push(error, None);
    }
}

/// Postpones the announcement of a queue's log records until it is dropped.
///
/// A client passes a record to the queue before it pushes the completions of the same event, such
/// as the loss of a lock, and drops the hold afterwards. The record is therefore announced only
/// after the loss is queued. [`CompletionQueue::next_log`] ignores holds, so check `has_logs`
/// first.
pub struct LogHold<T: From<Error> + Send + 'static>(Arc<CompletionQueue<T>>);

impl<T: From<Error> + Send + 'static> Drop for LogHold<T> {
    fn drop(&mut self) {
        let Some(mut state) = self.0.state() else {
            return;
        };

        state.log_holds -= 1;
        // The last hold announces the records. If completions are waiting, the consumer has already
        // been woken for them.
        let must_wake = state.log_holds == 0 && !state.closed && state.completed.is_empty();
        drop(state);

        if must_wake {
            (self.0.wake)();
        }
    }
}

/// A lock on its way to the application. Dropping it undoes the acquire or the attach.
pub struct UndeliveredLock(Option<Lock>);

impl From<Lock> for UndeliveredLock {
    fn from(lock: Lock) -> Self {
        Self(Some(lock))
    }
}

impl Drop for UndeliveredLock {
    fn drop(&mut self) {
        if let Some(lock) = &self.0 {
            lock.discard();
        }
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
