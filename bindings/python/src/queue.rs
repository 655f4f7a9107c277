//! Carries results from the background thread to Python without taking the GIL.

use crate::wakeup::{self, RawSocket, Socket};
use fairlock::__internal::fork_generation;
use pyo3::prelude::*;
use std::io::{self, Write};
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A result whose conversion is deferred to a thread that holds the GIL.
pub(crate) type DeferredResult = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// Holds at most one result per submitted call or loss listener until Python drains it.
///
/// Dropping the queue discards current and future results, which releases any locks in them.
#[pyclass(frozen, module = "fairlock._native")]
pub(crate) struct CompletionQueue {
    shared: Arc<WakingQueue>,
}

struct WakingQueue {
    completions: Mutex<Vec<(u64, DeferredResult)>>,
    wakeup_tx: Socket,
    fork_generation: u32,
}

impl WakingQueue {
    /// True in a forked child, where the mutex may be locked forever.
    fn is_inherited(&self) -> bool {
        self.fork_generation != fork_generation()
    }

    fn lock(&self) -> Option<MutexGuard<'_, Vec<(u64, DeferredResult)>>> {
        if self.is_inherited() {
            return None;
        }
        Some(
            self.completions
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }

    fn push(&self, id: u64, outcome: DeferredResult) {
        let Some(mut completions) = self.lock() else {
            return;
        };
        let was_empty = completions.is_empty();
        completions.push((id, outcome));
        drop(completions);
        if was_empty {
            // Fails only if the reader is closed or already has unread bytes.
            let _ = (&self.wakeup_tx).write(&[0]);
        }
    }
}

#[pymethods]
impl CompletionQueue {
    /// Returns a queue and a socket that receives a byte whenever the queue becomes non-empty. The
    /// caller owns the socket.
    #[staticmethod]
    fn open() -> io::Result<(Self, RawSocket)> {
        let (wakeup_tx, wakeup_rx) = wakeup::socket_pair()?;
        let shared = Arc::new(WakingQueue {
            completions: Mutex::default(),
            wakeup_tx,
            fork_generation: fork_generation(),
        });
        Ok((Self { shared }, wakeup_rx))
    }

    /// Whether the queue was inherited through a fork and is therefore unusable.
    #[getter]
    fn inherited(&self) -> bool {
        self.shared.is_inherited()
    }

    /// Removes all results and returns them as `(id, value or exception)`. Read the socket first,
    /// or a wake-up can be lost.
    fn drain(&self, py: Python<'_>) -> Vec<(u64, Py<PyAny>)> {
        let completions = self.shared.lock().map(|mut guard| mem::take(&mut *guard));
        let convert = |(id, outcome): (u64, DeferredResult)| match outcome(py) {
            Ok(value) => (id, value),
            Err(error) => (id, error.into_value(py).into_any()),
        };
        completions.into_iter().flatten().map(convert).collect()
    }
}

impl CompletionQueue {
    /// Returns the completer for `id`. It delivers `fallback` if it is dropped unused.
    pub(crate) fn completer(&self, id: u64, fallback: DeferredResult) -> Completer {
        Completer {
            queue: Arc::downgrade(&self.shared),
            id,
            outcome: Some(fallback),
        }
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        if self.shared.is_inherited() {
            // The fork may have interrupted a push, so leak the contents.
            mem::forget(Arc::clone(&self.shared));
        }
    }
}

/// Delivers exactly one result to a queue, from any thread.
pub(crate) struct Completer {
    queue: Weak<WakingQueue>,
    id: u64,
    outcome: Option<DeferredResult>,
}

impl Completer {
    pub(crate) fn complete(mut self, outcome: DeferredResult) {
        // Delivered by `drop`.
        self.outcome = Some(outcome);
    }
}

impl Drop for Completer {
    fn drop(&mut self) {
        if let (Some(queue), Some(outcome)) = (self.queue.upgrade(), self.outcome.take()) {
            queue.push(self.id, outcome);
        }
    }
}
