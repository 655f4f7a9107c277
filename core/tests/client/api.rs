//! The public API against an in-process server.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::__internal::protocol::limits::{KEY_BYTES, ROWS_MAX};
use fairlock::{Client, ErrorKind, KeyState, Lock, LockEnd, LostReason, Server, Token};
use fairlock_test_support::{TIMEOUT, eventually};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

fn waiters(client: &Client, key: &str) -> u64 {
    client.waiters(key, 1).block().unwrap().count
}

fn is_free(client: &Client, key: &str) -> bool {
    client.inspect(key).block().unwrap() == KeyState::Free { waiters: 0 }
}

#[test]
fn acquires_in_every_call_style() {
    let server = server();
    let client = client(&server);

    // Blocking.
    let start = Instant::now();
    let lock = client.acquire("a").block().unwrap();
    assert_eq!(lock.key_bytes(), b"a");
    assert!(lock.is_held());
    // The default lease is 30 s, less the client's safety margin.
    assert!(lock.remaining() + start.elapsed() > Duration::from_secs(25));
    let first = lock.token();
    assert!(client.try_acquire("a").block().unwrap().is_none());

    assert_eq!(lock.release().block(), Ok(true));
    assert!(!lock.is_held());
    assert_eq!(lock.release().block(), Ok(true), "released already");

    // As a future.
    let lock = pollster::block_on(async { client.acquire("a").await }).unwrap();
    assert!(lock.token() > first);
    assert_eq!(pollster::block_on(async { lock.release().await }), Ok(true));

    // With a callback.
    let (tx, done) = mpsc::channel();
    let _cancel = client.acquire("a b%").submit(move |result| {
        tx.send(result).unwrap();
    });
    let lock = done.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(lock.key_bytes(), b"a b%");

    // Dropping the lock releases it.
    drop(lock);
    drop(client.acquire("a b%").wait(TIMEOUT).block().unwrap());
}

#[test]
fn accepts_binary_keys() {
    let server = server();
    let client = client(&server);
    let long = [0xFF; KEY_BYTES];

    for key in [
        &b"\0"[..],
        b" \n\r\x7f%",
        "schl\u{fc}ssel".as_bytes(),
        &[0xC3],
        b"-",
        b"%41",
        &long,
    ] {
        let lock = client.acquire(key).block().unwrap();
        assert_eq!(lock.key_bytes(), key);
        let page = client.locks(key, None, 10).block().unwrap();
        assert_eq!(page.locks.len(), 1);
        assert_eq!(page.locks[0].key_bytes, key);
        assert_eq!(lock.release().block(), Ok(true));
    }
}

#[test]
fn validates_arguments_locally() {
    let client = Client::new("127.0.0.1:1").unwrap();

    let bad = |result: Result<Lock, fairlock::Error>| {
        let error = result.unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
    };
    let second = Duration::from_secs(1);
    bad(client.acquire("").block());
    bad(client.acquire([b'x'; KEY_BYTES + 1]).block());
    bad(client.acquire("k").lease(Duration::ZERO).block());
    bad(client.acquire("k").lease(Duration::MAX).block());
    bad(client.acquire("k").wait(Duration::MAX / 2).block());
    bad(client.acquire("k").lease(second / 2).keep_alive().block());
    bad(client.acquire("k").lease(second).max_hold(second).block());
    bad(client.acquire("k").max_hold(Duration::ZERO).block());

    let kind = |error: fairlock::Error| error.kind().clone();
    assert_eq!(
        client.waiters("k", 0).block().map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
    assert_eq!(
        client.locks("", None, ROWS_MAX + 1).block().map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
    let token = Token::new(1).unwrap();
    assert_eq!(
        client.release("", token).block().map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
    assert_eq!(
        client
            .renew("k", token, Duration::ZERO)
            .block()
            .map_err(kind),
        Err(ErrorKind::InvalidArgument)
    );
}

#[test]
fn rejects_lease_above_server_limit() {
    let server = Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .max_lease(Duration::from_secs(60))
        .start_blocking()
        .unwrap();
    let client = client(&server);

    let error = client
        .acquire("k")
        .lease(Duration::from_secs(61))
        .block()
        .unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
}

#[test]
fn connection_error_lists_addresses() {
    let client = Client::builder()
        .servers("127.0.0.1:1,127.0.0.1:2,no-such-host.invalid:3")
        .build()
        .unwrap();
    let error = client.acquire("k").block().unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);

    let text = error.to_string();
    for part in [
        "127.0.0.1:1: connection refused",
        "127.0.0.1:2: connection refused",
        "no-such-host.invalid:3:",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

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
    let server = server();
    let client = client(&server);
    let held = client.acquire("k").block().unwrap();

    let mut checks = 0;
    let start = Instant::now();
    let result = client
        .acquire("k")
        .block_interruptible(Duration::from_millis(20), || {
            checks += 1;
            checks < 40
        });

    let error = result.unwrap_err();
    assert_eq!((error.kind(), checks), (&ErrorKind::Cancelled, 40));
    assert!(start.elapsed() < TIMEOUT);
    eventually("an empty queue", || waiters(&client, "k") == 0);

    // A panic in the check cancels the request too.
    let panics = std::panic::catch_unwind(|| {
        let _ = client
            .acquire("k")
            .block_interruptible(Duration::from_millis(1), || panic!("intentional panic"));
    });
    assert!(panics.is_err());

    drop(held);
    eventually("a free key", || is_free(&client, "k"));
}

#[test]
fn threads_exclude_each_other() {
    let server = server();
    let client = client(&server);
    let inside = AtomicU32::new(0);
    let last = std::sync::Mutex::new(0);

    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..200 {
                    let lock = client.acquire("k").wait(TIMEOUT).block().unwrap();
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                    let mut last = last.lock().unwrap();
                    assert!(lock.token().get() > *last);
                    *last = lock.token().get();
                    drop(last);
                    inside.fetch_sub(1, Ordering::SeqCst);
                    assert_eq!(lock.release().block(), Ok(true));
                }
            });
        }
    });
}

#[test]
fn renews_while_executor_is_blocked() {
    let server = server();
    let client = client(&server);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(async {
        let lock = client
            .acquire("k")
            .lease(Duration::from_secs(3))
            .keep_alive()
            .await
            .unwrap();

        // This blocks the executor's only thread for longer than the lease.
        std::thread::sleep(Duration::from_secs(5));
        assert!(lock.is_held());
        assert_eq!(lock.release().await, Ok(true));
    });
}

#[test]
fn reports_each_loss_once() {
    let server = server();
    let client = client(&server);
    let operator = Client::new(server.address().to_string()).unwrap();
    let losses = Arc::new(std::sync::Mutex::new(Vec::new()));
    let acquire = |key: &'static str, keep_alive: bool| {
        let losses = losses.clone();
        let acquire = client
            .acquire(key)
            .lease(Duration::from_secs(3))
            .on_lost(move |reason| losses.lock().unwrap().push((key, reason)));
        let acquire = if keep_alive {
            acquire.keep_alive()
        } else {
            acquire
        };
        acquire.block().unwrap()
    };

    // Each key is named after the way in which its lock ends.
    let expired = acquire("expired", false);
    let taken = acquire("taken", true);
    let released = acquire("released", true);
    let reported = losses.clone();
    let campaign = client.election("closed").campaign("v");
    let campaign =
        campaign.on_lost(move |reason| reported.lock().unwrap().push(("closed", reason)));
    let closed = campaign.block().unwrap();

    let waiting = std::thread::spawn(move || {
        let reason = expired.wait_lost().block().unwrap();
        assert!(!expired.is_held() && expired.remaining().is_zero());
        assert_eq!(expired.release().block(), Ok(false));
        let error = expired.renew().block().unwrap_err();
        assert_eq!(
            error.kind(),
            &ErrorKind::LockLost {
                reason: LostReason::Expired
            }
        );
        reason
    });

    assert_eq!(operator.release("taken", taken.token()).block(), Ok(true));
    assert_eq!(released.release().block(), Ok(true));
    assert_eq!(waiting.join().unwrap(), LockEnd::Lost(LostReason::Expired));
    eventually("the forced release", || taken.lost_reason().is_some());
    assert_eq!(taken.release().block(), Ok(false));

    // Closing the client loses the lock, but leaves the key held until it is released.
    client.close().block().unwrap();
    assert_eq!(closed.lost_reason(), Some(LostReason::Closed));
    assert!(!is_free(&operator, "closed"));
    assert_eq!(closed.release().block(), Ok(false));
    assert!(is_free(&operator, "closed"));

    // A callback that is added after the loss runs too.
    let (late, late_rx) = mpsc::channel();
    closed.on_lost(move |reason| late.send(reason).unwrap());
    assert_eq!(
        late_rx.recv_timeout(TIMEOUT),
        Ok(LostReason::Closed),
        "at once"
    );

    let mut losses = losses.lock().unwrap().clone();
    losses.sort_by_key(|(key, _)| *key);
    assert_eq!(
        losses,
        [
            ("closed", LostReason::Closed),
            ("expired", LostReason::Expired),
            ("taken", LostReason::Taken),
        ]
    );
}

fn assert_finishes(what: &str, run: impl FnOnce() + Send + 'static) {
    let (ended, end) = mpsc::channel();
    std::thread::spawn(move || {
        run();
        let _ = ended.send(());
    });
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(()), "{what}");
}

/// Dropping such a callback releases its lock, which must not deadlock inside the client.
#[test]
fn callback_may_own_lock() {
    let server = server();
    let client = client(&server);
    let hold = |key: &str| client.acquire(key).wait(TIMEOUT).block().unwrap();

    let outer = hold("outer");
    let inner = hold("inner");
    outer.on_lost(move |_| drop(inner));
    assert_finishes("a lock is dropped with its callback", move || drop(outer));

    let blocked = hold("blocked");
    let inner = hold("inner");
    let acquire = client.acquire("blocked").on_lost(move |_| drop(inner));
    assert_finishes("a future is dropped with its callback", move || {
        let mut future = std::pin::pin!(acquire.into_future());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(future.as_mut().poll(&mut context).is_pending());
    });

    let inner = hold("inner");
    let acquire = client.acquire("blocked").wait(Duration::from_millis(20));
    let acquire = acquire.on_lost(move |_| drop(inner));
    assert_finishes("an acquire without success drops its callback", move || {
        acquire.block().unwrap_err();
    });

    let left = hold("left");
    let inner = hold("inner");
    left.on_lost(move |_| drop(inner));
    assert_finishes("a lock that is detached drops its callback", move || {
        left.detach();
    });

    drop(hold("inner"));
    drop(blocked);
}

#[test]
fn dropped_lost_future_frees_waker() {
    struct Count;
    impl std::task::Wake for Count {
        fn wake(self: Arc<Count>) {}
    }

    let server = server();
    let lock = client(&server).acquire("k").block().unwrap();
    let count = Arc::new(Count);

    for _ in 0..100 {
        let waker = std::task::Waker::from(count.clone());
        let mut context = std::task::Context::from_waker(&waker);
        let mut lost = std::pin::pin!(lock.wait_lost().into_future());
        assert!(lost.as_mut().poll(&mut context).is_pending());
        assert!(lost.as_mut().poll(&mut context).is_pending());
        // The references are `count`, `waker`, and one copy in the future.
        assert_eq!(Arc::strong_count(&count), 3, "one for this future");
    }
    assert_eq!(Arc::strong_count(&count), 1);
}

#[test]
fn close_fails_pending_calls() {
    let server = server();
    let client = client(&server);
    let lock = client.acquire("k").block().unwrap();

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
    eventually("the connections to close", || connections() <= before + 1);
}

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

#[test]
fn detached_lock_stays_held() {
    let server = server();
    let client = client(&server);
    let token = client.acquire("k").block().unwrap().detach();
    drop(client);

    let other = crate::support::client(&server);
    std::thread::sleep(Duration::from_millis(50));
    let KeyState::Held(held) = other.inspect("k").block().unwrap() else {
        panic!("it was released");
    };
    assert_eq!(held.token, token);

    assert_eq!(
        other.renew("k", token, Duration::from_secs(60)).block(),
        Ok(true)
    );

    assert_eq!(other.release("k", token).block(), Ok(true));
    assert_eq!(other.release("k", token).block(), Ok(false));
    assert_eq!(
        other.renew("k", token, Duration::from_secs(60)).block(),
        Ok(false)
    );
}

#[test]
fn wait_lost_resolves_after_release() {
    assert_finishes("wait_lost() did not resolve", || {
        let server = server();
        let lock = client(&server).acquire("k").block().unwrap();
        let results = pollster::block_on(async { tokio::join!(lock.wait_lost(), lock.release()) });
        assert_eq!(results, (Ok(LockEnd::Released), Ok(true)));
        assert_eq!(lock.wait_lost().block(), Ok(LockEnd::Released));

        let lock = fairlock::blocking::Lock::from(client(&server).acquire("k").block().unwrap());
        assert_eq!(lock.wait_lost(Duration::ZERO), Ok(None));
        let waiting = fairlock::Lock::wait_lost(&lock);
        drop(lock);
        assert_eq!(waiting.block(), Ok(LockEnd::Released));
    });
}

#[test]
fn connection_error_has_io_source() {
    let client = Client::new("127.0.0.1:1").unwrap();
    let error = client.connected().block().unwrap_err();
    let cause = std::iter::successors(std::error::Error::source(&error), |error| error.source())
        .find_map(|error| error.downcast_ref::<std::io::Error>());
    assert_eq!(cause.unwrap().kind(), std::io::ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn blocking_client_works_inside_runtime() {
    let server = Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .start()
        .await
        .unwrap();
    let client = fairlock::blocking::Client::connect(server.address()).unwrap();
    // More operations than tokio's cooperative budget allows without yielding.
    for _ in 0..200 {
        let lock = client.acquire("k").unwrap();
        assert!(client.try_acquire("k").unwrap().is_none());
        lock.renew().unwrap();
        assert!(lock.release().unwrap());
    }
}

#[test]
fn slow_interrupt_check_delays_no_other_call() {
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
#[deny(unfulfilled_lint_expectations)]
fn locks_are_must_use() {
    #[expect(unused_must_use)]
    let _ = |lock: Lock| {
        std::convert::identity(lock);
    };
    #[expect(unused_must_use)]
    let _ = |lock: fairlock::blocking::Lock| {
        std::convert::identity(lock);
    };
}

#[test]
fn debug_output_shows_no_secret() {
    const SECRET: &str = "hunter2";

    let mut settings = fairlock::server::Settings::default();
    for name in ["secret", "admin_secret", "cluster_secret"] {
        settings.set(name, SECRET).unwrap();
    }
    let builder = Server::builder().listen("127.0.0.1:0").secret(SECRET);
    let server = builder.clone().start_blocking().unwrap();
    let mut text = format!("{settings:?} {builder:?} {server:?}");

    let address = server.address().to_string();
    for builder in [
        Client::builder().servers(&address).secret(SECRET),
        Client::builder().servers(format!("fairlock://{SECRET}@{address}")),
    ] {
        let client = builder.clone().build().unwrap();
        let acquire = client.acquire("k");
        let call = client.status();
        let election = client.election("k");
        text += &format!("{builder:?} {client:?} {acquire:?} {call:?} {election:?}");
        text += &format!("{:?}", acquire.block().unwrap());
    }

    let bytes = format!("{:?}", SECRET.as_bytes());
    assert!(!text.contains(SECRET) && !text.contains(&bytes), "{text}");
}

#[tokio::test]
async fn attached_scope_sets_the_lease_and_releases() -> Result<(), fairlock::Error> {
    let server = server();
    let owner = Client::connect(server.address().to_string()).await?;
    let token = owner.acquire("k").await?.detach();

    let other = Client::connect(server.address().to_string()).await?;
    let lease = Duration::from_secs(3600);
    let attach = other.attach("k", token).lease(lease);
    let scope = attach.run(async |lock| Ok::<_, fairlock::Error>(lock.remaining()));
    assert!(scope.await? > lease / 2);
    assert!(!other.locked("k").await?);
    Ok(())
}
