//! Calls that end early: by cancellation, interruption, or closing the client.

use super::{assert_finishes, is_free, waiters};
use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind};
use fairlock_test_support::{TIMEOUT, eventually};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Cancellations race with grants. The delays sweep from 0 to 400 µs, and in every other round
/// another client holds the key.
#[test]
fn cancellation_never_leaks_locks() {
    let server = server();
    let client = client(&server);
    let other = Client::new(server.address().to_string()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();

    // Cancel by dropping the future.
    for round in 0..300_u64 {
        let held = (round % 2 == 0).then(|| other.acquire("k").wait(TIMEOUT).block().unwrap());
        let time = Duration::from_micros(round * 7 % 400);
        runtime.block_on(async {
            let waiting = client.acquire("k");
            let _ = tokio::time::timeout(time, waiting.into_future()).await;
        });
        drop(held);
    }
    eventually("a free key", || is_free(&other, "k"));

    // Cancel through the handle of a callback. Doing so twice is harmless.
    for round in 0..300_u64 {
        let held = (round % 2 == 0).then(|| other.acquire("k").wait(TIMEOUT).block().unwrap());
        let (tx, done) = mpsc::channel();
        let pending = client.acquire("k").submit(move |result| {
            tx.send(result.map(drop).map_err(|error| error.kind().clone()))
                .unwrap();
        });

        // Every third round cancels at once.
        if round % 3 != 0 {
            std::thread::sleep(Duration::from_micros(round * 11 % 400));
        }
        pending.cancel();
        pending.cancel();

        let result = done.recv_timeout(TIMEOUT).unwrap();
        assert!(
            matches!(result, Ok(()) | Err(ErrorKind::Cancelled)),
            "{result:?}"
        );
        assert!(done.recv().is_err(), "called back once");
        drop(held);
    }
    eventually("a free key", || is_free(&other, "k"));
}

#[test]
fn blocking_call_is_interruptible() {
    const CHECKS: u32 = 40;

    let server = server();
    let client = client(&server);
    let held = client.acquire("k").block().unwrap();

    // The acquire waits behind `held`, until a check returns false.
    let mut checks = 0;
    let start = Instant::now();
    let result = client
        .acquire("k")
        .block_interruptible(Duration::from_millis(20), || {
            checks += 1;
            checks < CHECKS
        });

    let error = result.unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Cancelled);
    assert_eq!(checks, CHECKS);
    assert!(start.elapsed() < TIMEOUT);
    eventually("an empty queue", || waiters(&client, "k") == 0);

    // A panic in the check cancels the request too. This check panics once the request is queued.
    let panics = std::panic::catch_unwind(|| {
        let _ = client
            .acquire("k")
            .block_interruptible(Duration::from_millis(1), || {
                assert_eq!(waiters(&client, "k"), 0, "intentional panic");
                true
            });
    });
    assert!(panics.is_err());
    eventually("an empty queue", || waiters(&client, "k") == 0);

    drop(held);
    eventually("a free key", || is_free(&client, "k"));
}

/// The check would deadlock if it ran while the client's state is locked.
#[test]
fn interrupt_check_may_call_the_client() {
    assert_finishes("a call was blocked", || {
        let server = server();
        let client = client(&server);
        let _held = client.acquire("k").block().unwrap();
        let result = client
            .acquire("k")
            .block_interruptible(Duration::from_millis(1), || is_free(&client, "k"));
        assert_eq!(result.unwrap_err().kind(), &ErrorKind::Cancelled);
    });
}

#[test]
fn close_fails_pending_calls() {
    let server = server();
    let client = client(&server);
    let lock = client.acquire("k").block().unwrap();

    // One call waits with a callback, and another blocks a thread.
    let (tx, done) = mpsc::channel();
    let _cancel = client.acquire("k").submit(move |result| {
        tx.send(result.map(drop)).unwrap();
    });
    let blocked = {
        let client = client.clone();
        std::thread::spawn(move || client.acquire("k").block().map(drop))
    };
    let other = Client::new(server.address().to_string()).unwrap();
    eventually("two waiters", || waiters(&other, "k") == 2);

    // Both fail, and so does a later call.
    client.close().block().unwrap();
    for result in [done.recv_timeout(TIMEOUT).unwrap(), blocked.join().unwrap()] {
        assert_eq!(result.unwrap_err().kind(), &ErrorKind::Closed);
    }
    assert_eq!(
        client.acquire("k").block().unwrap_err().kind(),
        &ErrorKind::Closed
    );

    // Closing is idempotent.
    client.close().block().unwrap();

    // A closed client can still release its lock.
    drop(lock);
    eventually("a free key", || is_free(&other, "k"));
}

#[test]
fn closes_with_last_reference() {
    let server = server();
    let observer = client(&server);
    let connections = || observer.status().block().unwrap().connections;
    let before = connections();

    for _ in 0..20 {
        let client = crate::support::client(&server);
        let lock = client.acquire("k").wait(TIMEOUT).block().unwrap();
        drop(client);
        assert!(lock.is_held(), "the lock keeps its client alive");
        drop(lock);
    }

    eventually("a free key", || is_free(&observer, "k"));
    // The observer itself may have opened a second connection.
    eventually("the connections to close", || connections() <= before + 1);
}

/// A client and its unfinished calls leave no lock behind, whichever of them is dropped first.
#[test]
fn drop_order_is_irrelevant() {
    let server = server();
    let observer = client(&server);

    for round in 0..100_u64 {
        let client = crate::support::client(&server);
        let pending = client.acquire("k").submit(|_| {});
        let waiting = client.acquire("k");
        let future = waiting.into_future();
        let closing = client.close().into_future();

        // The delay sweeps from 0 to 500 µs. Each round drops another value first.
        std::thread::sleep(Duration::from_micros(round * 17 % 500));
        match round % 4 {
            0 => drop(future),
            1 => drop(pending),
            2 => drop(closing),
            _ => drop(client),
        }
    }
    eventually("a free key", || is_free(&observer, "k"));
}
