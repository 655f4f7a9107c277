//! Scope exit. `fairlock._scope` implements entry.
//!
//! An `__exit__` written in Python can receive `KeyboardInterrupt` before its first statement,
//! which would leave the lock held. A native method always starts the release.

use crate::call::{Call, Recover};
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
    fn clone_ref(&self, py: Python<'_>) -> Self {
        Self {
            lock: self.lock.clone_ref(py),
            handle: self.handle.clone_ref(py),
            raise_on_lost: self.raise_on_lost,
            run: self.run.as_ref().map(|run| run.clone_ref(py)),
        }
    }

    /// Returns the release to run, unless another block still uses the lock.
    fn leave(&self, py: Python<'_>, body_failed: bool) -> PyResult<Option<Call>> {
        let handle = self.handle.get();
        if !handle.leave_scope() {
            return self.check(py, body_failed).map(|()| None);
        }
        let ignore = self.error_filter(body_failed);
        let release = Call::recovering(handle.inner.finish(), identity, ignore);
        Ok(Some(release))
    }

    /// Fails if the exit has to report that the lock was lost.
    fn check(&self, py: Python<'_>, body_failed: bool) -> PyResult<()> {
        let result = self.handle.get().inner.check();
        result
            .or_else(self.error_filter(body_failed))
            .map_err(|error| error::from_client(py, &error))
    }

    fn error_filter(&self, body_failed: bool) -> Recover<()> {
        if self.raise_on_lost && !body_failed {
            ignore_unless_lost
        } else {
            |_| Ok(())
        }
    }

    /// Ends the block and releases its lock in the background.
    fn abandon(self, py: Python<'_>) -> PyResult<()> {
        if let Some(release) = self.leave(py, true)? {
            release.spawn();
        }
        Ok(())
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
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    blocks: Vec<Block>,
    /// The number of `blocks` that have ended but could not be identified.
    ambiguous_exits: usize,
}

struct Block {
    entry: Py<Entry>,
    /// The `id` of the generator frame that began the block, if any.
    generator: Option<usize>,
}

impl Block {
    fn take(self) -> Option<ActiveEntry> {
        guard(&self.entry.get().0).take()
    }
}

impl Scope {
    /// Removes the block that the Python frame at `depth` is leaving. If that block cannot be
    /// identified, returns `None` and keeps all locks held until every block has ended.
    fn pop(slf: &Bound<'_, Self>, depth: u8, body_failed: bool) -> PyResult<Option<ActiveEntry>> {
        let (scope, py) = (slf.get(), slf.py());
        let only = match &mut guard(&scope.state).blocks {
            blocks if blocks.len() > 1 => None,
            blocks => {
                let not_entered = || PyRuntimeError::new_err("scope has not been entered");
                Some(blocks.pop().ok_or_else(not_entered)?)
            }
        };
        let own = match only {
            Some(block) => block.take(),
            None => Self::remove_own(slf, depth)?,
        };
        let result = match own {
            Some(_) => Ok(own),
            None => scope.exit_ambiguously(py, body_failed).map(|()| None),
        };
        scope.release_ended(py)?;
        result
    }

    /// Identifies a block by its generator, which can resume in any context, or else by context.
    fn remove_own(slf: &Bound<'_, Self>, depth: u8) -> PyResult<Option<ActiveEntry>> {
        let scope = slf.get();
        if let Ok(caller) = slf.call_method1("_getframe", (depth,))
            && let Some(own) = scope.remove(|block| block.generator == Some(caller.as_ptr().addr()))
        {
            return Ok(Some(own));
        }
        let frames: Vec<(Py<Entry>, u64, u64)> =
            slf.getattr("_frames")?.call_method0("get")?.extract()?;
        Ok(frames.iter().rev().find_map(|(entry, ..)| {
            scope.remove(|block| block.generator.is_none() && block.entry.is(entry))
        }))
    }

    /// Records the exit. Fails if any lock was lost, because it may be the caller's.
    fn exit_ambiguously(&self, py: Python<'_>, body_failed: bool) -> PyResult<()> {
        let mut state = guard(&self.state);
        state.ambiguous_exits += 1;
        // Creating an exception can run Python code, so no mutex may be held during the check.
        let candidates: Vec<_> = state
            .blocks
            .iter()
            .filter_map(|block| Some(guard(&block.entry.get().0).as_ref()?.clone_ref(py)))
            .collect();
        drop(state);
        candidates
            .iter()
            .try_for_each(|entry| entry.check(py, body_failed))
    }

    /// Releases the locks of the remaining blocks if all of them have ended.
    fn release_ended(&self, py: Python<'_>) -> PyResult<()> {
        let mut state = guard(&self.state);
        if state.ambiguous_exits < state.blocks.len() {
            return Ok(());
        }
        let ended = std::mem::take(&mut *state).blocks;
        drop(state);
        ended
            .into_iter()
            .filter_map(Block::take)
            .try_for_each(|entry| entry.abandon(py))
    }

    /// Removes the newest block that matches.
    fn remove(&self, predicate: impl Fn(&Block) -> bool) -> Option<ActiveEntry> {
        let mut state = guard(&self.state);
        let index = state.blocks.iter().rposition(predicate)?;
        state.blocks.remove(index).take()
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
    fn _push(&self, entry: Py<Entry>, owner: u64, generator: Option<usize>) {
        if let Some(active) = &*guard(&entry.get().0) {
            active.handle.get().enter_scope(owner);
        }
        guard(&self.state).blocks.push(Block { entry, generator });
    }

    /// Undoes an interrupted `__enter__`, whether or not it reached `_push`.
    fn _abort(&self, py: Python<'_>, entry: &Bound<'_, Entry>) -> PyResult<()> {
        if let Some(active) = self.remove(|block| block.entry.is(entry)) {
            active.abandon(py)?;
        }
        let _unpushed = guard(&entry.get().0).take();
        self.release_ended(py)
    }

    /// Ends a block for `__aexit__` and returns the release that it must run, if any.
    fn _leave(slf: &Bound<'_, Self>, body_failed: bool) -> PyResult<Option<Call>> {
        Self::pop(slf, 1, body_failed)?.map_or(Ok(None), |entry| entry.leave(slf.py(), body_failed))
    }

    #[pyo3(signature = (exc_type, _exc, _traceback, /))]
    fn __exit__(
        slf: &Bound<'_, Self>,
        exc_type: &Bound<'_, PyAny>,
        _exc: &Bound<'_, PyAny>,
        _traceback: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let py = slf.py();
        let body_failed = !exc_type.is_none();
        let Some(entry) = Self::pop(slf, 0, body_failed)? else {
            return Ok(());
        };
        let Some(release) = entry.leave(py, body_failed)? else {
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
