//! Requests over established TLS connections.

use crate::support::Fixture;
use fairlock::__internal::Block;
use fairlock::KeyState;
use fairlock_test_support::{TIMEOUT, eventually, token};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Detached locks are not renewed, so their lease must outlast the test.
const LEASE: Duration = Duration::from_secs(3600);

/// Returns a distinct key of more than 400 bytes for each `number`.
fn long_key(number: u32) -> String {
    format!("{}{number}", "k".repeat(400))
}

#[test]
fn pipelines_requests() {
    // 2 MB of requests, which span many TLS records of at most 16 KiB.
    const LOCKS: u32 = 5000;

    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    let done = Arc::new(AtomicU32::new(0));
    for number in 0..LOCKS {
        let done = done.clone();
        let key = long_key(number);
        let _cancel = client.acquire(key).lease(LEASE).submit(move |result| {
            result.unwrap().detach();
            done.fetch_add(1, Ordering::SeqCst);
        });
    }

    // Each grant has its own timeout, so a slow machine need only make progress.
    for count in 1..=LOCKS {
        eventually("the next grant", || done.load(Ordering::SeqCst) >= count);
    }
    let page = client.locks("", None, LOCKS).block().unwrap();
    assert_eq!(page.locks.len(), LOCKS as usize);
}

#[test]
fn slow_reader_gets_every_reply_and_row() {
    // The comments below state the amounts of data that these numbers produce.
    const KEY_BYTES: usize = 500;
    const QUERIES: usize = 4000;
    const BLOCKS: usize = 30;
    const KEYS_PER_BLOCK: usize = 100;
    const KEYS: usize = BLOCKS * KEYS_PER_BLOCK;
    const LISTS: usize = 8;

    let fixture = Fixture::new();
    let server = fixture.server();
    let mut raw = fixture.raw_client(&server, "ca.pem").unwrap();

    // 2 MB of short replies, which are read only after every request has been sent.
    let key = "x".repeat(KEY_BYTES);
    let mut requests = String::new();
    for number in 0..QUERIES {
        requests.push_str(&format!("I {key} #{number}\n"));
    }
    raw.send(requests.as_bytes());
    for number in 0..QUERIES {
        assert_eq!(raw.read_line(), format!("I {key} free 0 #{number}"));
    }

    // Acquire the keys for the lists, and read the grants of each block before sending the next.
    let padding = "y".repeat(KEY_BYTES);
    let lease = LEASE.as_secs();
    for block in 0..BLOCKS {
        for number in 0..KEYS_PER_BLOCK {
            raw.send_line(&format!("A {padding}{block}-{number} {lease} -"));
        }
        for _ in 0..KEYS_PER_BLOCK {
            token(&raw.read_line());
        }
    }

    // The lists amount to more than 12 MB, above the default `max_output_buffer` of 8 MiB. Nothing
    // signals that the buffers are full, so leave the server time to fill them.
    raw.send(format!("L - {KEYS}\n").repeat(LISTS).as_bytes());
    std::thread::sleep(Duration::from_millis(300));
    for _ in 0..LISTS {
        for _ in 0..KEYS {
            assert!(raw.read_line().starts_with("l y"));
        }
        assert_eq!(raw.read_line(), format!("L - {KEYS}"));
    }
}

#[test]
fn receives_large_reply() {
    // A list of these keys exceeds 80 KB, several times the client's read buffer of 16 KiB.
    const LOCKS: u32 = 200;
    // Above `LOCKS`, so that one page has them all.
    const PAGE_SIZE: u32 = 1000;
    // The way in which a reply is split across reads varies, so the test repeats the listing.
    const LISTS: u32 = 50;

    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    for number in 0..LOCKS {
        let key = long_key(number);
        client.acquire(key).lease(LEASE).block().unwrap().detach();
    }

    for _ in 0..LISTS {
        let page = client.locks("", None, PAGE_SIZE).block().unwrap();
        assert_eq!(page.locks.len(), LOCKS as usize);
    }
}

#[test]
fn mixes_blocking_calls_and_futures() {
    // The numbers are arbitrary, and only need to cause contention.
    const THREADS: u32 = 8;
    const ROUNDS: u32 = 60;

    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let client = &client;
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    // Every other round contends for the key that all threads share.
                    let key = if round % 2 == 0 {
                        "shared".to_owned()
                    } else {
                        format!("k{thread}")
                    };
                    let acquire = client.acquire(key).wait(TIMEOUT);

                    // Every third round uses a future, so each kind of call gets each kind of key.
                    let lock = if round % 3 == 0 {
                        pollster::block_on(async { acquire.await })
                    } else {
                        acquire.block()
                    };
                    assert_eq!(lock.unwrap().release().block(), Ok(true));
                }
            });
        }
    });

    let state = client.inspect("shared").block().unwrap();
    assert_eq!(state, KeyState::Free { waiters: 0 });
}

#[test]
fn shutdown_sends_close_notify() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    // The raw connection waits for a held key.
    let lock = client.acquire("k").block().unwrap();
    let mut raw = fixture.raw_client(&server, "ca.pem").unwrap();
    raw.send(b"A k 30 0\n");
    eventually("the waiter", || {
        client.waiters("k", 1).block().unwrap().count == 1
    });

    server.stop_blocking().unwrap();
    assert!(raw.read_line().starts_with("E A k unavailable"));
    // Without a `close_notify` alert, rustls would report an unexpected EOF as an error.
    raw.expect_eof();
    drop(lock);
}
