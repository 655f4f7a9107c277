//! A client operation that Python can either block on or submit to a completion queue.

use crate::blocking::{self, SIGNAL_INTERVAL, ShouldContinue};
use crate::convert::{self, SendValue};
use crate::error;
use crate::queue::{CompletionQueue, DeferredResult, Queue};
use fairlock::__internal::Block;
use fairlock::ErrorKind;
use pyo3::prelude::*;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Replaces some errors with a result, and returns the others.
pub(crate) type Recover<T> = fn(fairlock::Error) -> Result<T, fairlock::Error>;

/// An operation that sends nothing until `block` or `submit` starts it.
#[pyclass(frozen, generic, module = "fairlock._native")]
pub(crate) struct Call {
    /// `None` once the call has been started.
    operation: Mutex<Option<Box<dyn ErasedCall>>>,
    submission: OnceLock<Submission>,
}

/// Identifies a submitted call, so that it can be cancelled.
struct Submission {
    /// Weak, so that a call does not keep the queue of a closed event loop alive.
    queue: Weak<Queue>,
    id: u64,
}

impl Call {
    /// Wraps `call`. `map` turns its result into a value that Python can represent.
    pub(crate) fn new<T: Send + 'static, V: SendValue>(
        call: fairlock::Call<T>,
        map: fn(T) -> V,
    ) -> Self {
        Self::recovering(call, map, Err)
    }

    /// Like `new`, but `recover` can replace an error with a result.
    pub(crate) fn recovering<T: Send + 'static, V: SendValue>(
        call: fairlock::Call<T>,
        map: fn(T) -> V,
        recover: Recover<T>,
    ) -> Self {
        Self {
            operation: Mutex::new(Some(Box::new(Mapped { call, map, recover }))),
            submission: OnceLock::new(),
        }
    }

    /// Returns the operation, unless the call has been started.
    fn try_take(&self) -> Option<Box<dyn ErasedCall>> {
        self.operation.lock().ok()?.take()
    }

    fn take(&self, py: Python<'_>) -> PyResult<Box<dyn ErasedCall>> {
        self.try_take()
            .ok_or_else(|| error::internal(py, "call was started twice"))
    }
}

#[pymethods]
impl Call {
    /// Runs the call with the GIL released. An exception from a signal handler cancels it.
    ///
    /// If `timeout` seconds elapse first, cancels the call and returns `None`.
    pub(crate) fn block(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Py<PyAny>> {
        let timeout = timeout.map_or(Ok(Duration::MAX), convert::duration)?;
        let operation = self.take(py)?;

        let outcome = blocking::run(py, |should_continue| {
            operation.block(timeout, should_continue)
        })?;
        outcome.convert(py)
    }

    /// Starts the call. `queue` receives exactly one result for `id`, even after `cancel`.
    fn submit(&self, py: Python<'_>, queue: &CompletionQueue, id: u64) -> PyResult<()> {
        let operation = self.take(py)?;
        // This cannot fail, because `take` succeeds only once.
        let _ = self.submission.set(Submission {
            queue: Arc::downgrade(&queue.0),
            id,
        });
        error::catch_panic(py, || operation.submit(&queue.0, id))
    }

    /// Starts the call, unless it has been started, and discards its result.
    pub(crate) fn spawn(&self) {
        if let Some(operation) = self.try_take() {
            operation.spawn();
        }
    }

    /// Cancels a submitted call and discards its result. A release continues in the background.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let Some(submission) = self.submission.get() else {
            return Ok(());
        };

        error::catch_panic(py, || {
            if let Some(queue) = submission.queue.upgrade() {
                queue.cancel(submission.id);
            }
        })
    }
}

/// Erases the result type, because a Python class cannot have type parameters.
trait ErasedCall: Send {
    fn block(
        self: Box<Self>,
        timeout: Duration,
        should_continue: ShouldContinue<'_>,
    ) -> DeferredResult;

    fn submit(self: Box<Self>, queue: &Arc<Queue>, id: u64);

    fn spawn(self: Box<Self>);
}

/// A call and the functions that convert its result.
struct Mapped<T, V> {
    call: fairlock::Call<T>,
    map: fn(T) -> V,
    recover: Recover<T>,
}

impl<T: Send + 'static, V: SendValue> ErasedCall for Mapped<T, V> {
    fn block(
        self: Box<Self>,
        timeout: Duration,
        should_continue: ShouldContinue<'_>,
    ) -> DeferredResult {
        let Self { call, map, recover } = *self;

        let start = Instant::now();
        // The timeout is checked only between intervals. Divide it into equal intervals of at most
        // `SIGNAL_INTERVAL`, so that the last interval ends on time.
        let intervals = timeout.div_duration_f64(SIGNAL_INTERVAL).ceil().max(1.0);
        let interval = timeout.div_f64(intervals);
        let keep_waiting = || should_continue() && start.elapsed() < timeout;

        // A timeout and an interrupt both cancel the call. After an interrupt, `blocking::run`
        // replaces this `None` with the exception.
        match call.block_interruptible(interval, keep_waiting) {
            Err(error) if matches!(error.kind(), ErrorKind::Cancelled) => DeferredResult::none(),
            result => DeferredResult::new(result.or_else(recover).map(map)),
        }
    }

    fn submit(self: Box<Self>, queue: &Arc<Queue>, id: u64) {
        let Self { call, map, recover } = *self;
        queue.submit(id, call, move |result| {
            DeferredResult::new(result.or_else(recover).map(map))
        });
    }

    fn spawn(self: Box<Self>) {
        self.call.submit_inline(drop);
    }
}
