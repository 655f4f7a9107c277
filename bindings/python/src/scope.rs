//! Scope exit. `fairlock._scope` implements entry.
//!
//! An `__exit__` written in Python can receive `KeyboardInterrupt` before its first statement,
//! which would leave the lock held. A native method always starts the release.

use crate::call::Call;
use crate::error;
use crate::lock::Lock;
use fairlock::ErrorKind;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use std::convert::identity;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// One execution of a `with` block. It refers to nothing once the block has ended.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct Entry(Mutex<Option<ActiveEntry>>);

struct ActiveEntry {
    /// The `fairlock.Lock` or `fairlock.AsyncLock` that wraps `handle`.
    lock: Py<PyAny>,
    handle: Py<Lock>,
    raise_on_lost: bool,
    /// Runs the release without blocking other greenlets.
    run: Option<Py<PyAny>>,
}

#[pymethods]
impl Entry {
    #[new]
    fn new(lock: Py<PyAny>, handle: Py<Lock>, raise_on_lost: bool, run: Option<Py<PyAny>>) -> Self {
        Self(Mutex::new(Some(ActiveEntry {
            lock,
            handle,
            raise_on_lost,
            run,
        })))
    }

    /// The block's lock, or `None` if the block has ended.
    #[getter]
    fn lock(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        Some(guard(&self.0).as_ref()?.lock.clone_ref(py))
    }
}

impl ActiveEntry {
    /// Returns the release to run, unless another block still uses the lock.
    fn leave(&self, py: Python<'_>, body_failed: bool) -> PyResult<Option<Call>> {
        let handle = self.handle.get();
        let ignore: fn(_) -> _ = if self.raise_on_lost && !body_failed {
            ignore_unless_lost
        } else {
            |_| Ok(())
        };
        if handle.leave_scope() {
            return Ok(Some(Call::recovering(
                handle.inner.finish(),
                identity,
                ignore,
            )));
        }
        match handle.inner.check().or_else(ignore) {
            Ok(()) => Ok(None),
            Err(error) => Err(error::from_client(py, &error)),
        }
    }
}

fn ignore_unless_lost(error: fairlock::Error) -> Result<(), fairlock::Error> {
    match error.kind() {
        ErrorKind::LockLost { .. } => Err(error),
        _ => Ok(()),
    }
}

/// Base class of the context managers. Several threads or tasks may be inside one at a time.
#[pyclass(frozen, subclass, module = "fairlock._native")]
#[derive(Default)]
pub(crate) struct Scope {
    entries: Mutex<Vec<Py<Entry>>>,
}

impl Scope {
    /// Removes the caller's innermost entry. If the block ends in another context than it began,
    /// as in a generator that moves between threads, removes the oldest entry.
    fn pop(slf: &Bound<'_, Self>) -> PyResult<ActiveEntry> {
        let scope = slf.get();
        let frames: Vec<(Py<Entry>, u64, u64)> = if guard(&scope.entries).len() > 1 {
            slf.getattr("_frames")?.call_method0("get")?.extract()?
        } else {
            Vec::new()
        };
        let own = frames
            .iter()
            .rev()
            .find_map(|frame| scope.remove(|entry| entry.is(&frame.0)));
        own.or_else(|| scope.remove(|_| true))
            .ok_or_else(|| PyRuntimeError::new_err("scope has not been entered"))
    }

    fn remove(&self, predicate: impl Fn(&Py<Entry>) -> bool) -> Option<ActiveEntry> {
        let mut entries = guard(&self.entries);
        let index = entries.iter().position(predicate)?;
        let entry = entries.remove(index);
        guard(&entry.get().0).take()
    }
}

#[pymethods]
impl Scope {
    /// Ignores the arguments, which are meant for the subclass's `__init__`.
    #[new]
    #[pyo3(signature = (*_args))]
    fn new(_args: &Bound<'_, PyTuple>) -> Self {
        Self::default()
    }

    /// Begins a block in the thread or greenlet `owner`.
    fn _push(&self, entry: Py<Entry>, owner: u64) {
        if let Some(active) = &*guard(&entry.get().0) {
            active.handle.get().enter_scope(owner);
        }
        guard(&self.entries).push(entry);
    }

    /// Undoes an interrupted `__enter__`, whether or not it reached `_push`.
    fn _abort(&self, py: Python<'_>, entry: &Bound<'_, Entry>) -> PyResult<()> {
        if let Some(active) = self.remove(|other| other.is(entry))
            && let Some(release) = active.leave(py, true)?
        {
            release.spawn();
        }
        let _unpushed = guard(&entry.get().0).take();
        Ok(())
    }

    /// Ends a block and returns the release that the caller must run, if any.
    fn _leave(slf: &Bound<'_, Self>, body_failed: bool) -> PyResult<Option<Call>> {
        Self::pop(slf)?.leave(slf.py(), body_failed)
    }

    #[pyo3(signature = (exc_type, _exc, _traceback, /))]
    fn __exit__(
        slf: &Bound<'_, Self>,
        exc_type: &Bound<'_, PyAny>,
        _exc: &Bound<'_, PyAny>,
        _traceback: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let py = slf.py();
        let entry = Self::pop(slf)?;
        let Some(release) = entry.leave(py, !exc_type.is_none())? else {
            return Ok(());
        };
        let Some(run) = &entry.run else {
            return release.block(py).map(drop);
        };
        let release = Bound::new(py, release)?;
        let result = run.call1(py, (&release,));
        // `run` may have been interrupted before it started the call.
        release.get().spawn();
        result.map(drop)
    }
}

fn guard<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
