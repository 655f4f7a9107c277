//! Library threads, which block all asynchronous signals.
//!
//! The kernel delivers a process's signals to any thread that does not block them. If that were a
//! library thread, an application that uses `sigwait` would miss the signal or be killed by it.

use super::fork::delay_forks;
use std::ffi::c_int;
use std::io;
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

/// How long an exit handler tries to lock a mutex. Other threads hold one only briefly.
const EXIT_LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// Spawns a thread with signals blocked.
///
/// Fails if the process is out of threads. Tokio's `spawn_blocking` would panic instead.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    // Block the signals on this thread while it spawns. The new thread inherits the mask, so it
    // never runs with signals unblocked.
    let previous = imp::swap_mask(&imp::asynchronous_signals());
    let thread = delay_forks(|| Builder::new().name(name.to_owned()).spawn(body));
    imp::swap_mask(&previous);

    thread.map_err(|error| io::Error::new(error.kind(), format!("cannot start a thread: {error}")))
}

/// Runs `body` with `pthread_cancel` postponed until the caller's next cancellation point.
///
/// Cancellation unwinds the stack, which aborts the process if it reaches a Rust frame that catches
/// panics or has the C ABI. `body` must not panic, or cancellation stays disabled.
pub fn without_cancellation<T>(body: impl FnOnce() -> T) -> T {
    let previous = swap_cancel_state(CANCEL_DISABLE);
    let result = body();
    swap_cancel_state(previous);
    result
}

/// `PTHREAD_CANCEL_DISABLE`.
const CANCEL_DISABLE: c_int = if cfg!(target_vendor = "apple") { 0 } else { 1 };

/// Sets the thread's cancellation state and returns the previous one, where the platform has one.
fn swap_cancel_state(state: c_int) -> c_int {
    #[cfg(all(unix, not(target_os = "android")))]
    {
        // The libc crate does not declare it.
        unsafe extern "C" {
            safe fn pthread_setcancelstate(state: c_int, previous: &mut c_int) -> c_int;
        }

        let mut previous = state;
        pthread_setcancelstate(state, &mut previous);
        previous
    }
    #[cfg(not(all(unix, not(target_os = "android"))))]
    state
}

/// Runs `handler` when the process exits normally.
pub fn at_exit(handler: extern "C" fn()) {
    unsafe extern "C" {
        fn atexit(handler: extern "C" fn()) -> c_int;
    }

    // SAFETY: `atexit` has no preconditions, and an `extern "C"` function cannot unwind.
    unsafe { atexit(handler) };
}

/// Locks `mutex` in an exit handler, or returns `None` if it stays locked.
///
/// A signal handler may have called `exit` on the thread that holds the mutex, so a plain `lock`
/// could wait forever.
pub fn lock_at_exit<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    let deadline = Instant::now() + EXIT_LOCK_TIMEOUT;
    loop {
        match mutex.try_lock() {
            Ok(guard) => return Some(guard),
            Err(TryLockError::Poisoned(error)) => return Some(error.into_inner()),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => return None,
            Err(TryLockError::WouldBlock) => pause_briefly(),
        }
    }
}

/// Sleeps between two polls of an exit handler.
pub(crate) fn pause_briefly() {
    without_cancellation(|| std::thread::sleep(Duration::from_micros(100)));
}

#[cfg(unix)]
mod imp {
    use libc::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGSYS, SIGTRAP};
    use std::mem;

    pub(super) type SignalSet = libc::sigset_t;

    /// Returns all signals except those that a thread raises by faulting or aborting.
    pub(super) fn asynchronous_signals() -> SignalSet {
        // SAFETY: a signal set is plain data, and the signal numbers are valid.
        unsafe {
            let mut set = mem::zeroed();
            libc::sigfillset(&mut set);
            for fault in [SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGSYS, SIGTRAP] {
                libc::sigdelset(&mut set, fault);
            }
            set
        }
    }

    /// Replaces the current thread's mask, and returns the previous one.
    pub(super) fn swap_mask(new: &SignalSet) -> SignalSet {
        // SAFETY: a signal set is plain data.
        unsafe {
            let mut old = mem::zeroed();
            libc::pthread_sigmask(libc::SIG_SETMASK, new, &mut old);
            old
        }
    }
}

#[cfg(not(unix))]
mod imp {
    #[derive(Clone, Copy)]
    pub(super) struct SignalSet;

    pub(super) fn asynchronous_signals() -> SignalSet {
        SignalSet
    }

    pub(super) fn swap_mask(_: &SignalSet) -> SignalSet {
        SignalSet
    }
}
