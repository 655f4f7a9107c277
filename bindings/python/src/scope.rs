//! `__exit__` for the blocking context managers.
//!
//! An `__exit__` written in Python can receive `KeyboardInterrupt` before its first statement,
//! which would leave the lock held. A native method always starts the release.

use crate::call::Call;
use crate::lock::Lock;
use pyo3::exceptions::{PyBaseException, PyException, PyRuntimeError};
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Base class of `fairlock.Lock` and `fairlock.LockScope`, whose `__enter__` calls `_push`.
#[pyclass(frozen, subclass, module = "fairlock._native")]
#[derive(Default)]
pub(crate) struct ReleaseOnExit {
    releases: Mutex<Vec<Call>>,
}

impl ReleaseOnExit {
    fn releases(&self) -> MutexGuard<'_, Vec<Call>> {
        self.releases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl ReleaseOnExit {
    /// Ignores the arguments, which are meant for the subclass's `__init__`.
    #[new]
    #[pyo3(signature = (*_args))]
    fn new(_args: &Bound<'_, PyTuple>) -> Self {
        Self::default()
    }

    #[getter(_entered)]
    fn entered(&self) -> bool {
        !self.releases().is_empty()
    }

    /// Makes the next `__exit__` release `lock`.
    fn _push(&self, lock: &Lock) {
        self.releases().push(lock.release());
    }

    #[pyo3(signature = (_exc_type, exc, _traceback, /))]
    fn __exit__(
        &self,
        py: Python<'_>,
        _exc_type: &Bound<'_, PyAny>,
        exc: Option<&Bound<'_, PyAny>>,
        _traceback: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let release = self.releases().pop();
        let release =
            release.ok_or_else(|| PyRuntimeError::new_err("scope has not been entered"))?;
        match (release.block(py), exc) {
            // A failed release must not replace the body's exception.
            (Err(error), Some(exc)) if error.is_instance_of::<PyException>(py) => {
                let note = format!("releasing the lock also failed: {}", error.value(py));
                // Bypasses overrides written in Python. Fails on 3.10, which has no notes.
                let base = py.get_type::<PyBaseException>();
                let _ = base.call_method1("add_note", (exc, note));
                Ok(())
            }
            (result, _) => result.map(drop),
        }
    }
}
