//! Runs application code: callbacks, wakers and destructors.
//!
//! That code may call the client, panic or fork, so it must run without the state mutex.

use super::runtime;
use crate::sys::fork;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem::{self, ManuallyDrop};
use std::panic::{AssertUnwindSafe, catch_unwind};

pub(super) type Action = Box<dyn FnOnce() + Send>;

thread_local! {
    /// `Some` while this thread runs a callback. Without a destructor, it remains accessible in
    /// `atexit` handlers.
    static QUEUE: RefCell<ManuallyDrop<Option<VecDeque<Action>>>> =
        const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Runs actions in order and contains their panics. If one forks, the child skips the rest.
pub(super) fn run_all(actions: impl IntoIterator<Item = Action>) {
    let generation = fork::generation();
    let mut actions = actions.into_iter();
    for action in &mut actions {
        // The panic hook has already reported a panic.
        let _ = catch_unwind(AssertUnwindSafe(action));
        if fork::generation() != generation {
            runtime::exit_if_inherited();
            break;
        }
    }
    actions.for_each(mem::forget);
}

/// Runs a callback now or, if this thread is already in one, after that one returns.
///
/// Callbacks never nest, so one that keeps retrying a failing call cannot overflow the stack.
pub(super) fn dispatch(callback: impl FnOnce() + Send + 'static) {
    let nested = QUEUE.with_borrow_mut(|queue| {
        let nested = queue.is_some();
        queue.get_or_insert_default().push_back(Box::new(callback));
        nested
    });
    if !nested {
        let next = || QUEUE.with_borrow_mut(|queue| queue.as_mut()?.pop_front());
        run_all(std::iter::from_fn(next));
        QUEUE.with_borrow_mut(|queue| queue.take());
    }
}
