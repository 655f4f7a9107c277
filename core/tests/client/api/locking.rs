//! Acquiring, holding and releasing a lock.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::__internal::protocol::limits::KEY_BYTES;
use fairlock::{Client, KeyState, Lock, Server};
use fairlock_test_support::TIMEOUT;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

#[test]
fn acquires_in_every_call_style() {
    let server = server();
    let client = client(&server);

    // Blocking.
    let start = Instant::now();
    let lock = client.acquire("a").block().unwrap();
    assert_eq!(lock.key_bytes(), b"a");
    assert!(lock.is_held());
    // The default lease is 30 s. The bound leaves room for the client's safety margin.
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
fn detached_lock_stays_held() {
    let server = server();
    let client = client(&server);
    let token = client.acquire("k").block().unwrap().detach();
    drop(client);

    let other = crate::support::client(&server);
    // Nothing signals that no release was sent, so leave a wrong one time to arrive.
    std::thread::sleep(Duration::from_millis(50));
    let KeyState::Held(held) = other.inspect("k").block().unwrap() else {
        panic!("it was released");
    };
    assert_eq!(held.token, token);

    // The token suffices to renew the lock.
    assert_eq!(
        other.renew("k", token, Duration::from_secs(60)).block(),
        Ok(true)
    );

    // After a release, the token is stale.
    assert_eq!(other.release("k", token).block(), Ok(true));
    assert_eq!(other.release("k", token).block(), Ok(false));
    assert_eq!(
        other.renew("k", token, Duration::from_secs(60)).block(),
        Ok(false)
    );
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

/// An unused lock is dropped, and so released at once. This test compiles only if that warns.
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

#[tokio::test]
async fn attached_scope_sets_the_lease_and_releases() -> Result<(), fairlock::Error> {
    let server = server();
    let owner = Client::connect(server.address().to_string()).await?;
    let token = owner.acquire("k").await?.detach();

    let other = Client::connect(server.address().to_string()).await?;
    let lease = Duration::from_secs(3600);
    let attach = other.attach("k", token).lease(lease);
    let scope = attach.run(async |lock| Ok::<_, fairlock::Error>(lock.remaining()));

    // Half an hour is far more than the owner's default lease of 30 s.
    assert!(scope.await? > lease / 2);
    assert!(!other.locked("k").await?);
    Ok(())
}
