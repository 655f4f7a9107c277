//! Blocks the calling thread with the GIL released while still handling signals.

use crate::globals::globals;
use crate::{error, exit};
use pyo3::prelude::*;
use std::time::Duration;

/// How often a blocked thread runs Python's signal handlers.
pub(crate) const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs pending signal handlers. Returns false if one raised an exception, or another thread has
/// raised one in this thread.
pub(crate) type ShouldContinue<'a> = &'a mut dyn FnMut() -> bool;

/// Runs `wait` without the GIL. `wait` must call its [`ShouldContinue`] argument every
/// [`SIGNAL_INTERVAL`], and stop waiting once that returns false.
///
/// If the wait is interrupted, the exception is returned and the result of `wait` is dropped,
/// which releases any lock in it.
pub(crate) fn run<T: Send>(
    py: Python<'_>,
    wait: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> PyResult<T> {
    let mut signals = Ok(());
    let mut should_continue = || {
        // Attaching fails during interpreter shutdown, when handlers no longer run.
        signals = Python::try_attach(check_interrupts).unwrap_or(Ok(()));
        signals.is_ok()
    };

    let result = error::catch_panic(py, || py.detach(|| wait(&mut should_continue)));
    exit::halt_if_exiting(py);
    signals.and(result)
}

fn check_interrupts(py: Python<'_>) -> PyResult<()> {
    py.check_signals()?;

    // Time limits such as Dramatiq's use `PyThreadState_SetAsyncExc`. Its exception is raised only
    // while the thread runs bytecode, so call an empty Python function.
    let errors = globals().errors.bind(py);
    errors.call_method0("check_interrupts")?;
    Ok(())
}
