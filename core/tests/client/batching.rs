//! The batching of writes, by concurrent calls or by a cork, must not leave a request unsent.

use crate::support::{client, server};
use fairlock_test_support::{TIMEOUT, eventually};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// A waker that only counts its wake-ups.
#[derive(Default)]
struct Wakeups(AtomicUsize);

impl Wakeups {
    fn count(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Wake for Wakeups {
    fn wake(self: Arc<Wakeups>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Polls each future once, and returns those that are still pending.
fn poll_all<F: Future>(futures: Vec<Pin<Box<F>>>, context: &mut Context<'_>) -> Vec<Pin<Box<F>>> {
    let mut pending = Vec::new();
    for mut future in futures {
        let poll = future.as_mut().poll(context);
        if poll.is_pending() {
            pending.push(future);
        }
    }
    pending
}

/// A client that batches writes must not wait for woken tasks to submit their next requests.
#[test]
fn unpolled_future_delays_no_other_call() {
    // The sizes are arbitrary. The rounds vary the timing between this thread and the driver.
    const ROUNDS: u32 = 20;
    const UNPOLLED_CALLS: u32 = 20;
    const OTHER_CALLS: u32 = 3;

    let server = server();
    let client = client(&server);
    for round in 0..ROUNDS {
        let wakeups = Arc::new(Wakeups::default());
        let waker = Waker::from(wakeups.clone());
        let mut context = Context::from_waker(&waker);

        // Start the acquires. A fast reply can complete a future during its first poll.
        let futures = (0..UNPOLLED_CALLS)
            .map(|index| Box::pin(client.acquire(format!("{round}:{index}")).into_future()))
            .collect();
        let unpolled = poll_all(futures, &mut context);

        // Spin instead of sleeping, so that the other calls start right after the last wake-up.
        let start = Instant::now();
        while wakeups.count() < unpolled.len() {
            assert!(start.elapsed() < TIMEOUT, "timed out waiting for grants");
            std::hint::spin_loop();
        }

        // Other calls complete before the woken futures are polled again.
        let (tx, done) = mpsc::channel();
        for index in 0..OTHER_CALLS {
            let tx = tx.clone();
            let other = client.acquire(format!("other:{round}:{index}"));
            other.submit(move |lock| tx.send(lock).unwrap());
        }
        for _ in 0..OTHER_CALLS {
            let lock = done.recv_timeout(TIMEOUT).unwrap();
            drop(lock.unwrap());
        }

        // Each woken future has its lock.
        for mut future in unpolled {
            match future.as_mut().poll(&mut context) {
                Poll::Ready(lock) => drop(lock.unwrap()),
                Poll::Pending => panic!("spurious wake-up"),
            }
        }
    }
}

#[test]
fn concurrent_futures_complete() {
    const TASKS: u32 = 100;
    // Fewer keys than tasks, so that some tasks wait for each other.
    const KEYS: u32 = 60;
    const ROUNDS: u32 = 50;

    let server = server();
    let client = client(&server);
    let wakeups = Arc::new(Wakeups::default());
    let waker = Waker::from(wakeups.clone());
    let mut context = Context::from_waker(&waker);

    let mut tasks: Vec<_> = (0..TASKS)
        .map(|index| {
            let client = client.clone();
            let key = format!("key:{}", index % KEYS);
            Box::pin(async move {
                for _ in 0..ROUNDS {
                    let lock = client.acquire(&key).await.unwrap();
                    assert_eq!(lock.release().await, Ok(true));
                }
            })
        })
        .collect();

    // Like an executor, poll again only after a wake-up.
    while !tasks.is_empty() {
        let before = wakeups.count();
        tasks = poll_all(tasks, &mut context);
        eventually("a wake-up", || tasks.is_empty() || wakeups.count() > before);
    }
    assert!(wakeups.count() > 0);
}

/// A cork buffers this thread's requests. A blocked event loop may never remove it.
#[test]
fn cork_expires_without_uncork() {
    let server = server();
    let client = client(&server);
    let (tx, rx) = mpsc::channel();

    fairlock::__internal::cork();
    client
        .acquire("k")
        .submit(move |lock| tx.send(lock).unwrap());

    // A cork lasts at most 2 ms. The timeout is below the ping interval (5 s), after which the
    // request would be written anyway.
    assert!(rx.recv_timeout(Duration::from_secs(2)).unwrap().is_ok());
}
