//! Many concurrent calls on one client.

use crate::support::{client, server};
use fairlock_test_support::{TIMEOUT, eventually};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn unpolled_future_delays_no_other_call() {
    let server = server();
    let client = client(&server);
    for round in 0..20 {
        // Start acquires, and wait for their wake-ups without polling them again.
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut context = Context::from_waker(&waker);
        let mut futures: Vec<_> = (0..20)
            .map(|index| {
                Box::pin(IntoFuture::into_future(
                    client.acquire(format!("{round}:{index}")),
                ))
            })
            .collect();
        // A fast reply can complete a future during its first poll.
        futures.retain_mut(|future| future.as_mut().poll(&mut context).is_pending());
        let start = Instant::now();
        while woken.0.load(Ordering::SeqCst) < futures.len() {
            assert!(start.elapsed() < TIMEOUT, "timed out waiting for grants");
            std::hint::spin_loop();
        }

        // Other calls complete meanwhile.
        let (tx, done) = mpsc::channel();
        for index in 0..3 {
            let tx = tx.clone();
            let other = client.acquire(format!("other:{round}:{index}"));
            other.submit(move |lock| tx.send(lock).unwrap());
        }
        for _ in 0..3 {
            let lock = done.recv_timeout(TIMEOUT).unwrap();
            drop(lock.unwrap());
        }

        for mut future in futures {
            match future.as_mut().poll(&mut context) {
                Poll::Ready(lock) => drop(lock.unwrap()),
                Poll::Pending => panic!("spurious wake-up"),
            }
        }
    }
}

#[test]
fn concurrent_futures_complete() {
    let server = server();
    let client = client(&server);
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(woken.clone());
    let mut context = Context::from_waker(&waker);

    // There are fewer keys than tasks, so some tasks wait for each other.
    let mut futures: Vec<_> = (0..100)
        .map(|index| {
            let client = client.clone();
            Box::pin(async move {
                for _ in 0..50 {
                    let lock = client.acquire(format!("key:{}", index % 60)).await.unwrap();
                    assert_eq!(lock.release().await, Ok(true));
                }
            })
        })
        .collect();

    while !futures.is_empty() {
        let wakeups = woken.0.load(Ordering::SeqCst);
        futures.retain_mut(|future| pin!(future).poll(&mut context).is_pending());
        eventually("a wake-up", || {
            futures.is_empty() || woken.0.load(Ordering::SeqCst) > wakeups
        });
    }
    assert!(woken.0.load(Ordering::SeqCst) > 0);
}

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
