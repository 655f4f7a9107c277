//! Invokes C callbacks, and lets callers wait until a callback's data can be freed.

use crate::error::{Error, Result};
use crate::types::fairlock_lost_callback;
use crate::types::fairlock_status::{self, *};
use fairlock::__internal::{Block, PerProcess, fork_generation};
use fairlock::LostReason;
use std::cell::Cell;
use std::ffi::c_void;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

thread_local! {
    static IN_CALLBACK: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn in_callback() -> bool {
    IN_CALLBACK.get()
}

/// Waits for a call. In a callback, fails without starting it.
pub(crate) fn block_on<T: Send + 'static>(call: impl Block<T>) -> Result<T> {
    if in_callback() {
        let message = "a blocking call in a callback would deadlock; use an asynchronous call";
        return Err(Error::new(FAIRLOCK_WOULD_DEADLOCK, message));
    }
    Ok(call.block()?)
}

fn invoke(callback: impl FnOnce()) {
    let previous = IN_CALLBACK.replace(true);
    callback();
    IN_CALLBACK.set(previous);
}

/// Identifies the current thread. Unlike `std::thread::current`, this works during thread exit.
fn thread_id() -> usize {
    IN_CALLBACK.with(Cell::as_ptr).addr()
}

/// The `data` argument of a callback.
#[derive(Clone, Copy, Default)]
pub(crate) struct UserData(pub(crate) *mut c_void);

// SAFETY: the pointer is only passed back to C, whose callbacks must accept it on any thread.
unsafe impl Send for UserData {}
// SAFETY: as above.
unsafe impl Sync for UserData {}

impl UserData {
    /// Closures use this method because capturing only the field would not be `Send`.
    pub(crate) fn get(self) -> *mut c_void {
        self.0
    }
}

/// A mutex with a condition variable. A forked child starts with the default value.
#[derive(Default)]
struct Monitor<T: Send>(PerProcess<(Mutex<T>, Condvar)>);

impl<T: Send + Default> Monitor<T> {
    fn lock(&self) -> MutexGuard<'_, T> {
        let (mutex, _) = self.0.get_or_init(Default::default);
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while(&self, condition: impl FnMut(&mut T) -> bool) -> MutexGuard<'_, T> {
        let guard = self.condvar().wait_while(self.lock(), condition);
        guard.unwrap_or_else(PoisonError::into_inner)
    }

    fn condvar(&self) -> &Condvar {
        &self.0.get_or_init(Default::default).1
    }
}

/// Counts the callbacks of a client that have not returned yet.
#[derive(Clone, Default)]
pub(crate) struct WaitGroup(Arc<Monitor<usize>>);

impl WaitGroup {
    pub(crate) fn wait(&self) {
        drop(self.0.wait_while(|count| *count > 0));
    }

    /// Invokes a callback now, and counts it until it returns.
    pub(crate) fn run(&self, callback: impl FnOnce()) {
        let generation = fork_generation();
        self.add();
        invoke(callback);
        // If the callback forked, the child's count has restarted at zero.
        if generation == fork_generation() {
            self.done();
        }
    }

    fn add(&self) {
        *self.0.lock() += 1;
    }

    fn done(&self) {
        let mut count = self.0.lock();
        *count -= 1;
        if *count == 0 {
            self.0.condvar().notify_all();
        }
    }
}

/// Invokes a completion callback exactly once, even if dropped, but never in a forked child.
pub(crate) struct CallbackGuard<T: Default> {
    callback: Option<Box<dyn FnOnce(fairlock_status, T) + Send>>,
    group: WaitGroup,
    fork_generation: u32,
}

impl<T: Default> CallbackGuard<T> {
    pub(crate) fn new(
        group: &WaitGroup,
        callback: impl FnOnce(fairlock_status, T) + Send + 'static,
    ) -> Self {
        group.add();
        Self {
            callback: Some(Box::new(callback)),
            group: group.clone(),
            fork_generation: fork_generation(),
        }
    }

    pub(crate) fn complete(&mut self, result: Result<T>) {
        if let Some(callback) = self.callback.take()
            && !self.is_inherited()
        {
            invoke(|| match result {
                Ok(value) => callback(FAIRLOCK_OK, value),
                Err(error) => callback(error.set_last(), T::default()),
            });
        }
    }

    fn is_inherited(&self) -> bool {
        self.fork_generation != fork_generation()
    }
}

impl<T: Default> Drop for CallbackGuard<T> {
    fn drop(&mut self) {
        if self.callback.is_some() {
            self.complete(Err(Error::new(FAIRLOCK_CLOSED, "client is closed")));
        }
        if !self.is_inherited() {
            self.group.done();
        }
    }
}

/// The replaceable `on_lost` callback of a lock.
#[derive(Clone, Default)]
pub(crate) struct LossListener(Arc<Monitor<ListenerState>>);

#[derive(Default)]
struct ListenerState {
    callback: fairlock_lost_callback,
    data: UserData,
    reason: Option<LostReason>,
    /// The thread that is running the callback.
    running_on: Option<usize>,
}

impl LossListener {
    /// Replaces the callback, first waiting for the old one if another thread is running it.
    ///
    /// `reason` is the lock's current loss reason, which `notify` may not have delivered yet. If
    /// the lock is lost, the new callback runs immediately.
    pub(crate) fn set(
        &self,
        callback: fairlock_lost_callback,
        data: UserData,
        reason: Option<LostReason>,
    ) {
        let mut state = self
            .0
            .wait_while(|state| state.running_on.is_some_and(|id| id != thread_id()));
        state.callback = callback;
        state.data = data;
        state.reason = state.reason.or(reason);
        self.invoke_if_lost(state);
    }

    pub(crate) fn clear(&self) {
        self.set(None, UserData::default(), None);
    }

    pub(crate) fn notify(&self, reason: LostReason) {
        let mut state = self.0.lock();
        state.reason = Some(reason);
        self.invoke_if_lost(state);
    }

    fn invoke_if_lost(&self, mut state: MutexGuard<'_, ListenerState>) {
        if let Some(reason) = state.reason
            && let Some(callback) = state.callback.take()
        {
            let data = state.data;
            let previous = state.running_on.replace(thread_id());
            drop(state);
            // SAFETY: the callback and its data stay valid until `set` replaces them.
            invoke(|| unsafe { callback(data.get(), reason.into()) });
            self.0.lock().running_on = previous;
            self.0.condvar().notify_all();
        }
    }
}
