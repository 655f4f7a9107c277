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

pub(crate) type Recover<T> = fn(fairlock::Error) -> Result<T, fairlock::Error>;

/// An operation that sends nothing until `block` or `submit` starts it.
#[pyclass(frozen, generic, module = "fairlock._native")]
pub(crate) struct Call {
    operation: Mutex<Option<Box<dyn ErasedCall>>>,
    submitted: OnceLock<(Weak<Queue>, u64)>,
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
            submitted: OnceLock::new(),
        }
    }

    fn take(&self, py: Python<'_>) -> PyResult<Box<dyn ErasedCall>> {
        let operation = self.operation.lock().ok().and_then(|mut slot| slot.take());
        operation.ok_or_else(|| error::internal(py, "call was started twice"))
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
        let _ = self.submitted.set((Arc::downgrade(&queue.0), id));
        error::catch_panic(py, || operation.submit(&queue.0, id))
    }

    /// Starts the call, unless it has been started, and discards its result.
    pub(crate) fn spawn(&self) {
        let operation = self.operation.lock().ok().and_then(|mut slot| slot.take());
        if let Some(operation) = operation {
            operation.spawn();
        }
    }

    /// Cancels a submitted call and discards its result. A release continues in the background.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let Some((queue, id)) = self.submitted.get() else {
            return Ok(());
        };
        error::catch_panic(py, || {
            queue.upgrade().iter().for_each(|queue| queue.cancel(*id))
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
        // An interval that divides the timeout, so that the last one ends on time.
        let intervals = timeout.div_duration_f64(SIGNAL_INTERVAL).ceil().max(1.0);
        let interval = timeout.div_f64(intervals);
        match call.block_interruptible(interval, || should_continue() && start.elapsed() < timeout)
        {
            Err(error) if matches!(error.kind(), ErrorKind::Cancelled) => DeferredResult::none(),
            result => DeferredResult::new(result.or_else(recover).map(map)),
        }
    }

    fn spawn(self: Box<Self>) {
        self.call.submit_inline(drop);
    }

    fn submit(self: Box<Self>, queue: &Arc<Queue>, id: u64) {
        let Self { call, map, recover } = *self;
        queue.submit(id, call, move |result| {
            DeferredResult::new(result.or_else(recover).map(map))
        });
    }
}
