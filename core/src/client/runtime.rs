//! The per-process background runtime. A forked child starts its own.
//!
//! One thread, the I/O thread, serves all clients. It starts with the first client and stops after
//! the last one, and it never delays process exit. Other threads wait for the result of a call with
//! [`block`].

use crate::sys::fork::{self, PerProcess};
use crate::sys::thread;
use crate::worker;
use fairlock_session::{Error, ErrorExt, ErrorKind};
use futures_channel::oneshot;
use std::cell::Cell;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

thread_local! {
    /// The fork generation in which this thread became the I/O thread, or `None` on other threads.
    ///
    /// A flag would not do: a child that is forked from the I/O thread inherits this value, but
    /// does not run the runtime.
    static STARTED_IN: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Keeps the I/O thread running.
struct Runtime {
    handle: tokio::runtime::Handle,
    _stop_on_drop: oneshot::Sender<()>,
}

/// The process's current runtime, if it has one.
#[derive(Default)]
struct RuntimeSlot {
    /// Only the tasks hold strong references, so the runtime stops with the last task.
    runtime: Weak<Runtime>,
    /// The thread that was started last, for [`join_background_thread`].
    thread: Option<JoinHandle<()>>,
}

impl RuntimeSlot {
    fn lock() -> MutexGuard<'static, Self> {
        static SLOT: PerProcess<Mutex<RuntimeSlot>> = PerProcess::new();
        let slot = SLOT.get_or_init(Mutex::default);
        slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get_or_start(&mut self) -> io::Result<Arc<Runtime>> {
        if let Some(runtime) = self.runtime.upgrade() {
            return Ok(runtime);
        }

        // Wait for the thread to build its runtime. This uses a future and `block`, because waiting
        // on a channel of `std` would allocate a thread handle that valgrind reports as leaked.
        let (started_tx, started_rx) = oneshot::channel();
        self.thread = Some(thread::spawn("fairlock", move || run(started_tx))?);
        let received = block(async { Ok(started_rx.await) }).map_err(io::Error::other)?;
        let started = received.map_err(io::Error::other)?;
        let runtime = Arc::new(started?);

        self.runtime = Arc::downgrade(&runtime);
        Ok(runtime)
    }
}

/// The body of the I/O thread. It runs until the [`Runtime`] that it sends is dropped.
fn run(started: oneshot::Sender<io::Result<Runtime>>) {
    STARTED_IN.set(Some(fork::generation()));

    let built = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let tokio_runtime = match built {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = started.send(Err(error));
            return;
        }
    };

    let (stop_tx, stop_rx) = oneshot::channel();
    let _ = started.send(Ok(Runtime {
        handle: tokio_runtime.handle().clone(),
        _stop_on_drop: stop_tx,
    }));
    let _ = tokio_runtime.block_on(stop_rx);
}

/// Runs `task` to completion on the background runtime, which is started if necessary.
pub(super) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    let runtime = RuntimeSlot::lock().get_or_start()?;
    runtime.handle.clone().spawn(async move {
        task.await;
        // The task owns a reference, so the thread runs for as long as it has tasks.
        drop(runtime);
    });
    Ok(())
}

/// Returns whether this is the I/O thread, which must never block.
pub(super) fn on_io_thread() -> bool {
    STARTED_IN.get() == Some(fork::generation())
}

/// Waits for the I/O thread and the worker threads to stop, while `keep_waiting` returns true.
///
/// This lets a C program that has closed all clients exit cleanly under a leak checker.
pub fn join_background_thread(mut keep_waiting: impl FnMut() -> bool) {
    loop {
        let mut slot = RuntimeSlot::lock();
        if let Some(thread) = slot.thread.take_if(|thread| thread.is_finished()) {
            let _ = thread.join();
            slot.runtime = Weak::new();
        }
        let io_thread_stopped = slot.thread.is_none();
        drop(slot);

        // Join the worker threads only once the I/O thread is gone, because it could start them
        // again.
        if (io_thread_stopped && worker::try_join_all()) || !keep_waiting() {
            return;
        }

        std::thread::sleep(Duration::from_micros(100));
    }
}

/// Blocks until `future` completes.
pub(crate) fn block<T>(future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    block_on(future, |parker| {
        parker.park();
        true
    })
}

/// Blocks until `future` completes, or cancels it after `timeout` and returns `None`.
///
/// If the future itself fails with `Cancelled`, this also returns `None`.
pub(super) fn block_timeout<T>(
    future: impl Future<Output = Result<T, Error>>,
    timeout: Duration,
) -> Result<Option<T>, Error> {
    let started = Instant::now();
    let result = block_on(future, |parker| {
        parker.park_timeout(timeout.saturating_sub(started.elapsed()))
    });

    match result {
        // This is how `block_on` reports that `park_timeout` has timed out.
        Err(error) if *error.kind() == ErrorKind::Cancelled => Ok(None),
        result => result.map(Some),
    }
}

/// Polls `future` on this thread until it completes, and calls `park` to wait between polls.
///
/// If `park` returns false, this drops the future and fails with `Cancelled`. On the I/O thread, it
/// fails with `InvalidArgument` instead of waiting.
pub(super) fn block_on<T>(
    future: impl Future<Output = Result<T, Error>>,
    mut park: impl FnMut(&parking::Parker) -> bool,
) -> Result<T, Error> {
    // Each call creates its own parker. One that was cached in a thread-local would be unavailable
    // in `atexit` handlers.
    let (parker, unparker) = parking::pair();
    let waker = Waker::from(unparker);
    let mut future = std::pin::pin!(future);

    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return result;
        }

        if on_io_thread() {
            return Err(Error::invalid_argument(
                "a blocking call on the client's I/O thread would deadlock",
            ));
        }
        if !park(&parker) {
            return Err(Error::cancelled());
        }
    }
}
