//! Blocks the calling thread with the GIL released while still handling signals.

use crate::error;
use pyo3::prelude::*;
use std::time::Duration;

pub(crate) const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs pending signal handlers and returns false if one raised an exception.
pub(crate) type ShouldContinue<'a> = &'a mut dyn FnMut() -> bool;

/// Runs `wait` without the GIL. It must call its argument every [`SIGNAL_INTERVAL`].
///
/// If a signal handler raises, that exception is returned and the result of `wait` is dropped,
/// which releases any lock in it.
pub(crate) fn run<T: Send>(
    py: Python<'_>,
    wait: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> PyResult<T> {
    let mut signals = Ok(());
    let mut should_continue = || {
        // Attaching fails during interpreter shutdown, when handlers no longer run.
        signals = Python::try_attach(|py| py.check_signals()).unwrap_or(Ok(()));
        signals.is_ok()
    };
    let result = error::catch_panic(py, || py.detach(|| wait(&mut should_continue)));
    signals.and(result)
}
