//! Fork safety.
//!
//! A forked child inherits the library's memory but not its threads, so an inherited mutex may be
//! locked forever. The child therefore never locks or drops inherited state: it leaks that state
//! and creates its own. [`generation`] identifies inherited state, and [`PerProcess`] replaces it.
//! This module's own mutex is an exception, because the fork handlers unlock it in the child.
//!
//! The child's copies of sockets and file locks would keep them open after the parent has closed
//! them. So they are registered with [`CloseOnFork`], and a fork handler closes them before `fork`
//! returns. After that, the child never touches an inherited descriptor, because a daemon closes
//! them all and reuses their numbers.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

#[cfg(feature = "tls")]
pub(crate) use imp::delay_forks_for_crypto;
pub(crate) use imp::{CloseOnFork, delay_forks};

static GENERATION: AtomicU32 = AtomicU32::new(0);

/// Returns a number that changes in a forked child. Unlike `getpid`, this needs no system call.
///
/// The first call installs the fork handlers that maintain the number.
pub fn generation() -> u32 {
    imp::install_handlers();
    GENERATION.load(Ordering::Relaxed)
}

/// Terminates a forked child without running the exit handlers that it inherited.
pub(crate) fn exit_child() -> ! {
    #[cfg(unix)]
    // SAFETY: `_exit` has no preconditions.
    unsafe {
        libc::_exit(0)
    }
    #[cfg(not(unix))]
    unreachable!("this platform has no fork")
}

/// A lazily initialized value that is initialized again in each forked child.
///
/// It is lock-free, so a fork during initialization cannot deadlock the child. Several threads may
/// run their initializers concurrently; one value is kept and the others are dropped.
#[derive(Debug)]
pub struct PerProcess<T: Send + Sync> {
    /// Null, or a pointer from `Box::into_raw` that stays valid until `self` is dropped.
    slot: AtomicPtr<ProcessSlot<T>>,
    _owns: PhantomData<T>,
}

struct ProcessSlot<T> {
    generation: u32,
    value: T,
    /// Keeps the parent's value reachable, so that leak checkers do not report it.
    _inherited: *mut ProcessSlot<T>,
}

impl<T: Send + Sync> PerProcess<T> {
    /// Creates an uninitialized value.
    pub const fn new() -> Self {
        Self {
            slot: AtomicPtr::new(ptr::null_mut()),
            _owns: PhantomData,
        }
    }

    /// Returns this process's value, calling `init` if there is none.
    pub fn get_or_init(&self, init: impl FnOnce() -> T) -> &T {
        let Ok(value) = self.get_or_try_init(|| Ok::<T, Infallible>(init()));
        value
    }

    /// Like `get_or_init`. If `init` fails, nothing is stored.
    pub(crate) fn get_or_try_init<E>(&self, init: impl FnOnce() -> Result<T, E>) -> Result<&T, E> {
        let generation = generation();
        let old = self.slot.load(Ordering::Acquire);
        // SAFETY: see `slot`.
        if let Some(slot) = unsafe { old.as_ref() }
            && slot.generation == generation
        {
            return Ok(&slot.value);
        }

        // The slot is empty, or holds a parent's value, which is replaced but never dropped.
        let new = Box::into_raw(Box::new(ProcessSlot {
            generation,
            value: init()?,
            _inherited: old,
        }));
        // If another thread has stored its value in the meantime, use that value and drop ours.
        let stored = self
            .slot
            .compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire);
        let current = match stored {
            Ok(_) => new,
            Err(winner) => {
                // SAFETY: `new` was never shared.
                drop(unsafe { Box::from_raw(new) });
                winner
            }
        };

        // SAFETY: see `slot`.
        Ok(unsafe { &(*current).value })
    }
}

impl<T: Send + Sync> Default for PerProcess<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Send + Sync> Drop for PerProcess<T> {
    fn drop(&mut self) {
        let slot = *self.slot.get_mut();
        // SAFETY: see `slot`. No reference to the value outlives `self`.
        unsafe {
            if !slot.is_null() && (*slot).generation == generation() {
                drop(Box::from_raw(slot));
            }
        }
    }
}

#[cfg(unix)]
mod imp {
    use super::GENERATION;
    use crate::sys::clock;
    use crate::sys::thread::without_cancellation;
    use std::cell::Cell;
    use std::io;
    use std::mem::ManuallyDrop;
    use std::os::fd::AsRawFd;
    use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
    use std::sync::{Mutex, MutexGuard, PoisonError};
    use std::time::Duration;

    type DescriptorsGuard = MutexGuard<'static, Vec<bool>>;

    /// Indexed by file descriptor: whether a forked child must close it. Trailing `false` entries
    /// are removed, so the list is empty if no descriptor is registered.
    ///
    /// A fork holds this mutex from `before_fork` until `in_parent` or `in_child`. Locking it
    /// therefore also excludes forks.
    static DESCRIPTORS: Mutex<Vec<bool>> = Mutex::new(Vec::new());

    /// The calls of [`delay_forks`]. A name lookup that exceeds this limit is waiting for a name
    /// server, and must not stall the application.
    static LIBC_CALLS: DelayingCalls = DelayingCalls::new(100_000);
    /// The calls into the crypto provider. They only compute, so the limit can allow for a very
    /// busy machine.
    static CRYPTO_CALLS: DelayingCalls = DelayingCalls::new(5_000_000);

    /// Running calls for which a fork waits.
    struct DelayingCalls {
        /// How long after its start a call can delay a fork.
        limit_micros: u64,
        running: AtomicUsize,
        /// The time at which a fork stops waiting, on [`clock::now`].
        end: AtomicU64,
    }

    impl DelayingCalls {
        const fn new(limit_micros: u64) -> Self {
            Self {
                limit_micros,
                running: AtomicUsize::new(0),
                end: AtomicU64::new(0),
            }
        }

        fn run<T>(&self, call: impl FnOnce() -> T) -> T {
            install_handlers();

            // A fork holds this mutex, so taking it keeps `call` from starting during a fork.
            let guard = descriptors();
            let end = clock::now() + self.limit_micros;
            self.end.store(end, Ordering::Relaxed);
            self.running.fetch_add(1, Ordering::Relaxed);
            drop(guard);

            let result = call();
            self.running.fetch_sub(1, Ordering::Release);
            result
        }

        /// Waits until no call is running, or the latest has reached the limit.
        fn wait(&self) {
            let end = self.end.load(Ordering::Relaxed);
            while self.running.load(Ordering::Acquire) > 0 && clock::now() < end {
                without_cancellation(|| std::thread::sleep(Duration::from_micros(100)));
            }
        }

        /// Forgets the running calls, whose threads do not exist in a child.
        fn reset(&self) {
            self.running.store(0, Ordering::Relaxed);
        }
    }

    thread_local! {
        /// Keeps `DESCRIPTORS` locked while this thread forks. `ManuallyDrop` leaves the
        /// thread-local without a destructor, so it remains accessible if an `atexit` handler
        /// forks.
        static FORK_GUARD: Cell<Option<ManuallyDrop<DescriptorsGuard>>> = const { Cell::new(None) };
    }

    fn descriptors() -> DescriptorsGuard {
        DESCRIPTORS.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers the fork handlers. `Once` would hang a child that is forked during this call, so
    /// racing threads each register them, and the handlers tolerate running repeatedly.
    pub(super) fn install_handlers() {
        static INSTALLED: AtomicBool = AtomicBool::new(false);

        if !INSTALLED.load(Ordering::Acquire) {
            // SAFETY: the handlers do not unwind, and `in_child` neither allocates nor blocks.
            unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
            INSTALLED.store(true, Ordering::Release);
        }
    }

    /// Locks `DESCRIPTORS`, and waits for the calls that must not be running during a fork.
    extern "C" fn before_fork() {
        // If the handlers are registered twice, this thread already holds the lock.
        let guard = FORK_GUARD
            .take()
            .unwrap_or_else(|| ManuallyDrop::new(descriptors()));
        FORK_GUARD.set(Some(guard));

        LIBC_CALLS.wait();
        CRYPTO_CALLS.wait();
    }

    /// Unlocks `DESCRIPTORS`.
    extern "C" fn in_parent() {
        if let Some(guard) = FORK_GUARD.take() {
            drop(ManuallyDrop::into_inner(guard));
        }
    }

    /// Starts a new generation, closes the registered descriptors and unlocks `DESCRIPTORS`.
    extern "C" fn in_child() {
        GENERATION.fetch_add(1, Ordering::Relaxed);
        LIBC_CALLS.reset();
        CRYPTO_CALLS.reset();

        if let Some(mut descriptors) = FORK_GUARD.take().map(ManuallyDrop::into_inner) {
            without_cancellation(|| {
                for (fd, _) in (0..).zip(descriptors.drain(..)).filter(|(_, close)| *close) {
                    // SAFETY: the owner is inherited state, which the child never uses or drops.
                    unsafe { libc::close(fd) };
                }
            });
        }
    }

    /// Runs `call`, and makes a concurrent fork wait until it returns, for at most 0.1 s.
    ///
    /// With glibc, a child that is forked during `pthread_create` can free memory twice, and one
    /// that is forked during `getaddrinfo` can inherit a locked mutex.
    pub(crate) fn delay_forks<T>(call: impl FnOnce() -> T) -> T {
        LIBC_CALLS.run(call)
    }

    /// Runs `call`, and makes a concurrent fork wait until it returns, for at most 5 s.
    ///
    /// AWS-LC has process-wide locks and no fork handler. It holds one for milliseconds while it
    /// seeds its random number generator, and a child that inherits it hangs in a handshake or at
    /// its exit.
    ///
    /// `call` must not block, call this function again, or create or drop a [`CloseOnFork`].
    #[cfg(feature = "tls")]
    pub(crate) fn delay_forks_for_crypto<T>(call: impl FnOnce() -> T) -> T {
        CRYPTO_CALLS.run(call)
    }

    /// Registers a descriptor to be closed in forked children, until this is dropped.
    ///
    /// Drop it before closing the descriptor. Otherwise, a child could close an unrelated file that
    /// has reused the number. A child must leak both this and the descriptor's owner, because the
    /// fork handler has already closed the descriptor.
    #[derive(Debug)]
    pub(crate) struct CloseOnFork(usize);

    impl CloseOnFork {
        /// Opens and registers a descriptor. No fork can happen between the two steps.
        ///
        /// `open` runs with [`DESCRIPTORS`] locked, so it must not fork, call [`delay_forks`], or
        /// create or drop a `CloseOnFork`.
        pub(crate) fn open<S: AsRawFd>(
            open: impl FnOnce() -> io::Result<S>,
        ) -> io::Result<(S, Self)> {
            install_handlers();
            let mut descriptors = descriptors();
            let owner = open()?;
            let fd = owner.as_raw_fd() as usize;

            if descriptors.len() <= fd {
                descriptors.resize(fd + 1, false);
            }
            descriptors[fd] = true;
            Ok((owner, Self(fd)))
        }
    }

    impl Drop for CloseOnFork {
        fn drop(&mut self) {
            let mut descriptors = descriptors();
            descriptors[self.0] = false;
            while descriptors.pop_if(|close| !*close).is_some() {}

            // Leak checkers would otherwise report the empty list at exit.
            if descriptors.is_empty() {
                descriptors.shrink_to_fit();
            }
        }
    }

    #[test]
    fn fork_waits_for_a_call_but_not_forever() {
        let started = clock::now();
        delay_forks(|| {
            before_fork();
            in_parent();
        });
        assert!(clock::now() >= started + LIBC_CALLS.limit_micros);
    }

    #[test]
    fn tolerates_double_registration() {
        before_fork();
        before_fork();
        assert!(DESCRIPTORS.try_lock().is_err());
        in_parent();
        in_parent();
        assert!(FORK_GUARD.take().is_none());
    }
}

#[cfg(not(unix))]
mod imp {
    use std::io;

    pub(super) fn install_handlers() {}

    pub(crate) fn delay_forks<T>(call: impl FnOnce() -> T) -> T {
        call()
    }

    #[cfg(feature = "tls")]
    pub(crate) use delay_forks as delay_forks_for_crypto;

    #[derive(Debug)]
    pub(crate) struct CloseOnFork;

    impl CloseOnFork {
        pub(crate) fn open<S>(open: impl FnOnce() -> io::Result<S>) -> io::Result<(S, Self)> {
            Ok((open()?, Self))
        }
    }
}
