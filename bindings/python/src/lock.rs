//! The lock handle behind `fairlock.Lock` and `fairlock.AsyncLock`.

use crate::call::Call;
use crate::queue::CompletionQueue;
use crate::{blocking, convert, error};
use fairlock::LostReason;
use pyo3::prelude::*;
use std::convert::identity;
use std::time::Duration;

/// A granted lock. Dropping it releases the lock in the background.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Lock(pub(crate) fairlock::Lock);

#[pymethods]
impl Lock {
    #[getter]
    fn token(&self) -> u64 {
        self.0.token().get()
    }

    #[getter]
    fn lease(&self) -> f64 {
        self.0.lease().as_secs_f64()
    }

    #[getter]
    fn remaining(&self) -> f64 {
        self.0.remaining().as_secs_f64()
    }

    #[getter]
    fn held(&self) -> bool {
        self.0.is_held()
    }

    #[getter]
    fn lost_reason(&self) -> Option<&'static str> {
        self.0.lost_reason().map(LostReason::as_str)
    }

    fn renew(&self, lease: Option<f64>) -> PyResult<Call> {
        let call = match lease {
            Some(lease) => self.0.renew_for(convert::duration(lease)?),
            None => self.0.renew(),
        };
        Ok(Call::new(call, identity))
    }

    pub(crate) fn release(&self) -> Call {
        Call::new(self.0.release(), identity)
    }

    fn release_in_background(&self, py: Python<'_>) -> PyResult<()> {
        error::catch_panic(py, || {
            self.0.release().submit(drop);
        })
    }

    /// Blocks until the lock is lost. Returns `None` on release or timeout.
    fn wait_lost(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Option<&'static str>> {
        let timeout = timeout.map_or(Ok(Duration::MAX), convert::duration)?;
        let reason = blocking::run_future(py, self.0.lost(), timeout)?;
        Ok(reason.flatten().map(LostReason::as_str))
    }

    /// Completes `id` with the reason when the lock is lost, or with `None` when it is released.
    fn notify_lost(&self, py: Python<'_>, queue: &CompletionQueue, id: u64) -> PyResult<()> {
        let completer = queue.completer(id, Box::new(|py| Ok(py.None())));
        let notify = |reason: LostReason| completer.complete(convert::outcome(Ok(reason.as_str())));
        error::catch_panic(py, || self.0.on_lost(notify))
    }
}
