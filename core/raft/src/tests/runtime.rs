//! Replaces `../runtime.rs`, so that a test depends only on its seed.
//!
//! Openraft's `DeterministicRng` is not enough: it keeps tokio's watch channel, which wakes its
//! receivers in a random order.

use futures_util::FutureExt;
use openraft::async_runtime::watch::{RecvError, SendError};
use openraft::async_runtime::{AsyncRuntime, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::coop::{cooperative, unconstrained};
use tokio::task::{JoinHandle, yield_now};

thread_local! {
    /// All tasks of a test run on its thread.
    static RNG: RefCell<fastrand::Rng> = const { RefCell::new(fastrand::Rng::with_seed(0)) };
}

pub(super) fn set_seed(seed: u64) {
    RNG.set(fastrand::Rng::with_seed(seed));
}

/// Runs `work` on this thread. As with another thread, other tasks may or may not run first.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(async {
        while RNG.with_borrow_mut(fastrand::Rng::bool) {
            yield_now().await;
        }
        work()
    })
}

/// Returns a constant, because the time affects the length of a record and so where a write tears.
pub(crate) fn wall_clock() -> Option<Duration> {
    Some(Duration::from_secs(1_800_000_000))
}

/// Tokio with seeded election timeouts and an [`OrderedWatch`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type ThreadLocalRng = SmallRng;
    type Watch = OrderedWatch;

    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, F: Future<Output = R> + OptionalSend> = tokio::time::Timeout<F>;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn thread_rng() -> SmallRng {
        SmallRng::seed_from_u64(RNG.with_borrow_mut(|rng| rng.u64(..)))
    }

    fn spawn<F>(future: F) -> JoinHandle<F::Output>
    where
        F: Future + OptionalSend + 'static,
        F::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

/// A watch channel that wakes its receivers in the order in which they began to wait.
pub(crate) struct OrderedWatch;

/// One end of tokio's channel, and the queue in which the receivers wait instead of in tokio's.
#[derive(Clone)]
pub(crate) struct End<T> {
    inner: T,
    waiters: Arc<Notify>,
}

impl<T> Drop for End<T> {
    /// Wakes the receivers, because this may close the channel.
    fn drop(&mut self) {
        self.waiters.notify_waiters();
    }
}

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = End<watch::Sender<T>>;
    type Receiver<T: OptionalSend + OptionalSync> = End<watch::Receiver<T>>;
    type Ref<'a, T: OptionalSend + 'a> = watch::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        let sender = End {
            inner: watch::Sender::new(value),
            waiters: Arc::default(),
        };
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for End<watch::Sender<T>> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.inner.send(value).map_err(|error| SendError(error.0))?;
        self.waiters.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let modified = self.inner.send_if_modified(modify);
        if modified {
            self.waiters.notify_waiters();
        }
        modified
    }

    fn borrow_watched(&self) -> <OrderedWatch as Watch>::Ref<'_, T> {
        self.inner.borrow()
    }

    fn subscribe(&self) -> End<watch::Receiver<T>> {
        End {
            inner: self.inner.subscribe(),
            waiters: self.waiters.clone(),
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for End<watch::Receiver<T>> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        // Poll tokio's receiver without staying in its queue. An exhausted task budget would make
        // that poll miss a change, so the budget is applied to the whole wait instead.
        let changed = async {
            loop {
                match unconstrained(self.inner.changed()).now_or_never() {
                    Some(result) => return result.map_err(|_| RecvError(())),
                    None => self.waiters.notified().await,
                }
            }
        };
        cooperative(changed).await
    }

    fn borrow_watched(&self) -> <OrderedWatch as Watch>::Ref<'_, T> {
        self.inner.borrow()
    }

    fn borrow_and_update(&mut self) -> <OrderedWatch as Watch>::Ref<'_, T> {
        self.inner.borrow_and_update()
    }
}
