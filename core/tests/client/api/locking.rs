//! Acquiring, holding and releasing a lock.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::__internal::protocol::limits::KEY_BYTES;
use fairlock::{Client, ErrorKind, Lock, Server};
use fairlock_test_support::TIMEOUT;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, mpsc};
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

    // These keys contain control bytes or the protocol's own syntax, are not ASCII or not UTF-8, or
    // have the maximum length.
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

        // The key also survives a listing. Any limit above 1 would reveal a second lock.
        let page = client.locks(key, None, 10).block().unwrap();
        assert_eq!(page.locks.len(), 1);
        assert_eq!(page.locks[0].key_bytes, key);

        assert_eq!(lock.release().block(), Ok(true));
    }
}

#[test]
fn threads_exclude_each_other() {
    const THREADS: u32 = 8;
    const ROUNDS: u32 = 200;

    let server = server();
    let client = client(&server);
    let holders = AtomicU32::new(0);
    let last_token = Mutex::new(0);

    let critical_section = |token: u64| {
        let other_holders = holders.fetch_add(1, Ordering::SeqCst);
        assert_eq!(other_holders, 0);

        let previous = std::mem::replace(&mut *last_token.lock().unwrap(), token);
        assert!(token > previous, "{token} after {previous}");

        // Widen the window in which a second holder would be noticed.
        std::thread::yield_now();
        holders.fetch_sub(1, Ordering::SeqCst);
    };

    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                for _ in 0..ROUNDS {
                    let lock = client.acquire("k").wait(TIMEOUT).block().unwrap();
                    critical_section(lock.token().get());
                    assert_eq!(lock.release().block(), Ok(true));
                }
            });
        }
    });
}

#[test]
fn renews_while_executor_is_blocked() {
    // Long enough that a loaded machine does not delay a renewal past it.
    const LEASE: Duration = Duration::from_secs(3);

    let server = server();
    let client = client(&server);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();

    runtime.block_on(async {
        let lock = client.acquire("k").lease(LEASE).keep_alive().await.unwrap();

        // This blocks the executor's only thread for longer than the lease.
        std::thread::sleep(LEASE + Duration::from_secs(2));
        assert!(lock.is_held());
        assert_eq!(lock.release().await, Ok(true));
    });
}

#[tokio::test]
async fn blocking_client_works_inside_runtime() {
    // More than the 128 operations that tokio's cooperative budget allows without yielding.
    const ROUNDS: u32 = 200;

    let server = Server::builder()
        .listen("127.0.0.1:0")
        .ephemeral()
        .start()
        .await
        .unwrap();
    let client = fairlock::blocking::Client::connect(server.address()).unwrap();

    for _ in 0..ROUNDS {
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

#[test]
fn acquire_tries_once_and_waits_until_its_deadline() {
    let server = server();
    let client = client(&server);

    // A free key is granted although the deadline has passed.
    let _lock = client
        .acquire("k")
        .deadline(Instant::now())
        .block()
        .unwrap();

    // A held key times out, but not before the deadline.
    for delay_ms in [0, 200] {
        let deadline = Instant::now() + Duration::from_millis(delay_ms);
        let error = client.acquire("k").deadline(deadline).block().unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::WaitTimeout);
        assert!(Instant::now() >= deadline);
    }
}

#[test]
fn namespace_is_hidden_from_results() {
    let server = server();
    let plain = client(&server);
    let (sender, logged_keys) = mpsc::channel();
    let client = Client::builder()
        .servers(format!("fairlock://{}", server.address()))
        .namespace("app:")
        .on_log(move |record| {
            if let Some(key) = record.key.clone() {
                let _ = sender.send(key);
            }
        })
        .build()
        .unwrap();

    // The server stores this client's `k` as `app:k`, so it does not conflict with the other `k`.
    let _others = ["k", "app:"].map(|key| plain.acquire(key).block().unwrap());
    let lock = client.acquire("k").block().unwrap();
    assert_eq!(lock.key_bytes(), b"k");

    // The other client's `app:` is the empty key of the namespace. Its `k` is outside. Pages of one
    // lock make each key a cursor. Every full page has a successor, so the last page is empty.
    let mut page = client.locks("", None, 1).block().unwrap();
    let mut keys = Vec::new();
    while let Some(after) = page.next {
        keys.push(page.locks[0].key_bytes.clone());
        page = client.locks("", Some(&after), 1).block().unwrap();
    }
    keys.sort();
    assert_eq!(keys, [&b""[..], b"k"]);

    // Errors and log records name the key without its namespace.
    assert_eq!(plain.force_release("app:k").block(), Ok(true));
    assert_eq!(
        lock.renew().block().unwrap_err().key_bytes(),
        Some(&b"k"[..])
    );
    assert_eq!(logged_keys.recv_timeout(TIMEOUT).unwrap(), b"k");

    // The namespace takes 4 of a key's 512 bytes.
    for key in [&b""[..], &[b'x'; 509]] {
        let error = client.acquire(key).block().unwrap_err();
        assert!(error.to_string().contains("1 to 508 bytes"), "{error}");
    }
}
