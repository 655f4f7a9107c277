//! Stops all clients when the process exits, and prints the warning about held locks.

use crate::log;
use fairlock::__internal::at_exit;
use fairlock::__internal::queue::ClientGroup;
use pyo3::prelude::*;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::thread::{self, ThreadId};

/// All clients of this process.
pub(crate) static CLIENTS: LazyLock<ClientGroup> = LazyLock::new(ClientGroup::default);

/// Whether the exit may write to descriptor 2.
static HAS_STDERR: AtomicBool = AtomicBool::new(true);

/// The thread that has called [`stop_clients`].
static EXITING_THREAD: OnceLock<ThreadId> = OnceLock::new();

/// Stops all clients at exit. C's `atexit` runs after all Python code that could release a lock.
pub(crate) fn stop_at_exit() {
    // Initialize `CLIENTS` now. If one thread forked while another was initializing it, the child
    // would wait for that initialization forever.
    LazyLock::force(&CLIENTS);
    at_exit(stop);
}

extern "C" fn stop() {
    CLIENTS.exit();
    if HAS_STDERR.load(Ordering::Relaxed) {
        log::print_remaining();
    }
}

/// Stops all clients in a process that is about to call `os._exit`, which skips C's `atexit`.
#[pyfunction]
pub(crate) fn stop_clients() {
    if EXITING_THREAD.set(thread::current().id()).is_ok() {
        stop();
    }
}

/// Prevents the exit from writing to descriptor 2.
#[pyfunction]
pub(crate) fn forget_stderr() {
    HAS_STDERR.store(false, Ordering::Relaxed);
}

/// Never returns if another thread has called [`stop_clients`].
///
/// An ordinary shutdown halts daemon threads in the same way. They would otherwise report the calls
/// that the exit has cancelled as failures.
pub(crate) fn halt_if_exiting(py: Python<'_>) {
    let exiting = EXITING_THREAD.get();
    if exiting.is_some_and(|id| *id != thread::current().id()) {
        py.detach(|| {
            loop {
                thread::park();
            }
        });
    }
}
