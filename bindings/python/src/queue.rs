//! Carries results from the background thread to Python without taking the GIL.

use crate::convert::SendValue;
use crate::error;
use crate::wakeup::{self, RawSocket};
use fairlock::__internal::queue;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use std::io::{self, Write};
use std::mem;
use std::sync::Arc;

pub(crate) type Queue = queue::CompletionQueue<DeferredResult>;

type Convert = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// A result whose conversion is deferred to a thread that holds the GIL.
pub(crate) struct DeferredResult(Convert);

impl DeferredResult {
    pub(crate) fn new(result: Result<impl SendValue, fairlock::Error>) -> Self {
        Self(Box::new(|py| match result {
            Ok(value) => value.into_py_any(py),
            Err(error) => Err(error::from_client(py, &error)),
        }))
    }

    pub(crate) fn none() -> Self {
        Self(Box::new(|py| Ok(py.None())))
    }

    pub(crate) fn convert(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.0(py)
    }

    fn into_value_or_exception(self, py: Python<'_>) -> Py<PyAny> {
        self.convert(py)
            .unwrap_or_else(|error| error.into_value(py).into_any())
    }
}

impl From<fairlock::Error> for DeferredResult {
    fn from(error: fairlock::Error) -> Self {
        Self::new(Err::<(), _>(error))
    }
}

/// Holds at most one result per submitted call or loss listener until Python drains it.
///
/// Dropping the queue discards current and future results, which releases any locks in them.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct CompletionQueue(pub(crate) Arc<Queue>);

#[pymethods]
impl CompletionQueue {
    /// Returns a queue and a socket that receives a byte whenever the queue becomes non-empty. The
    /// caller owns the socket.
    #[staticmethod]
    fn open() -> io::Result<(Self, RawSocket)> {
        let (wakeup_tx, wakeup_rx) = wakeup::socket_pair()?;
        let queue = Queue::new(move || {
            // This fails only if the reader is closed or already has unread bytes.
            let _ = (&wakeup_tx).write(&[0]);
        });
        Ok((Self(queue), wakeup_rx))
    }

    /// Whether the queue was inherited through a fork and is therefore unusable.
    #[getter]
    fn inherited(&self) -> bool {
        self.0.is_inherited()
    }

    /// Removes all results and returns them as `(id, value or exception)`, with `None` for a
    /// cancelled call.
    ///
    /// Read the socket first. A read after the drain could consume the wake-up of a newer result.
    fn drain(&self, py: Python<'_>) -> Vec<(u64, Py<PyAny>)> {
        let results = self.0.drain();
        crate::exit::halt_if_exiting(py);

        results
            .into_iter()
            .map(|(id, result)| {
                let result = result.unwrap_or_else(DeferredResult::none);
                (id, result.into_value_or_exception(py))
            })
            .collect()
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        if self.0.is_inherited() {
            // The fork may have interrupted a push, so leak the contents.
            mem::forget(self.0.clone());
        }
    }
}
