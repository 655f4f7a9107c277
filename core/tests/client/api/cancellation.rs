//! Calls that end early: by cancellation, interruption, or closing the client.

use super::{assert_finishes, is_free, waiters};
use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind, Lock};
use fairlock_test_support::{TIMEOUT, eventually};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Returns a delay that grows by `step_micros` with each round, and wraps around at `max_micros`.
/// The tests choose a step that is coprime to the maximum, so that no delay repeats.
fn sweep(round: u64, step_micros: u64, max_micros: u64) -> Duration {
    Duration::from_micros(round * step_micros % max_micros)
}

/// Acquires `k` in even rounds, so that the request under test is queued instead of granted.
fn hold_in_even_round(client: &Client, round: u64) -> Option<Lock> {
    if !round.is_multiple_of(2) {
        return None;
    }
    Some(client.acquire("k").wait(TIMEOUT).block().unwrap())
}

/// Cancellations race with grants. The test cannot control that race, so it varies the timing over
/// many rounds. The number of rounds and the delays are empirical.
#[test]
fn cancellation_never_leaks_locks() {
    const ROUNDS: u64 = 300;
    const MAX_DELAY_MICROS: u64 = 400;

    let server = server();
    let client = client(&server);
    let other = Client::new(server.address().to_string()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();

    // Cancel by dropping the future.
    for round in 0..ROUNDS {
        let held = hold_in_even_round(&other, round);
        let delay = sweep(round, 7, MAX_DELAY_MICROS);
        runtime.block_on(async {
            let waiting = client.acquire("k");
            let _ = tokio::time::timeout(delay, waiting.into_future()).await;
        });
        drop(held);
    }
    eventually("a free key", || is_free(&other, "k"));

    // Cancel through the handle of a callback. Doing so twice is harmless.
    for round in 0..ROUNDS {
        let held = hold_in_even_round(&other, round);
        let (tx, done) = mpsc::channel();
        let pending = client.acquire("k").submit(move |result| {
            // A lock that was granted before the cancel is released here.
            let result = result.map(drop);
            tx.send(result.map_err(|error| error.kind().clone()))
                .unwrap();
        });

        // Every third round cancels at once.
        if round % 3 != 0 {
            std::thread::sleep(sweep(round, 11, MAX_DELAY_MICROS));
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
    /// Enough checks for the request to reach the server before it is cancelled.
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

    // Use enough clients that leaked connections would exceed the allowance below.
    for _ in 0..20 {
        let client = client(&server);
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
    // Both values are empirical. The delay varies how far the calls have got.
    const ROUNDS: u64 = 100;
    const MAX_DELAY_MICROS: u64 = 500;

    let server = server();
    let observer = client(&server);

    for round in 0..ROUNDS {
        let client = client(&server);
        let pending = client.acquire("k").submit(|_| {});
        let mut future = client.acquire("k").into_future();
        future.start();

        // This call never starts, so it cancels neither acquire. It only keeps the session alive.
        let closing = client.close().into_future();

        // Each round drops another value first. The rest are dropped at its end.
        std::thread::sleep(sweep(round, 17, MAX_DELAY_MICROS));
        match round % 4 {
            0 => drop(future),
            1 => drop(pending),
            2 => drop(closing),
            _ => drop(client),
        }
    }
    eventually("a free key", || is_free(&observer, "k"));
}
