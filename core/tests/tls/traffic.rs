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

#[test]
fn accepts_dns_and_ip_names() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let port = server.address().port();
    for host in ["localhost", "127.0.0.1"] {
        let client = fixture.options(&server).servers(format!("{host}:{port}"));
        let client = client.build().unwrap();
        drop(client.acquire(host).wait(TIMEOUT).block().unwrap());
    }
}

#[test]
fn pipelines_requests() {
    // 2 MB of requests, which span many TLS records of at most 16 KiB.
    const MANY: u32 = 5000;

    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    let done = Arc::new(AtomicU32::new(0));
    for number in 0..MANY {
        let done = done.clone();
        let key = format!("{}{number}", "k".repeat(400));
        let _cancel = client.acquire(key).lease(LEASE).submit(move |result| {
            result.unwrap().detach();
            done.fetch_add(1, Ordering::SeqCst);
        });
    }

    // Each grant has its own timeout, so a slow machine need only make progress.
    for count in 1..=MANY {
        eventually("the next grant", || done.load(Ordering::SeqCst) >= count);
    }
    let page = client.locks("", None, MANY).block().unwrap();
    assert_eq!(page.locks.len(), MANY as usize);
}

#[test]
fn slow_reader_gets_every_reply_and_row() {
    const MANY: usize = 4000;
    const BLOCKS: usize = 30;
    const KEYS_PER_BLOCK: usize = 100;
    const KEYS: usize = BLOCKS * KEYS_PER_BLOCK;
    const LISTS: usize = 8;

    let fixture = Fixture::new();
    let server = fixture.server();
    let mut peer = fixture.peer(&server, "ca.pem").unwrap();

    // 2 MB of short replies, which are read only after every request has been sent.
    let key = "x".repeat(500);
    let mut requests = String::new();
    for number in 0..MANY {
        requests.push_str(&format!("I {key} #{number}\n"));
    }
    peer.send(requests.as_bytes());
    for number in 0..MANY {
        assert_eq!(peer.read_line(), format!("I {key} free 0 #{number}"));
    }

    // Acquire the keys for the lists, and read the grants of each block before sending the next.
    for block in 0..BLOCKS {
        for number in 0..KEYS_PER_BLOCK {
            peer.send_line(&format!("A {}{block}-{number} 3600 -", "y".repeat(500)));
        }
        for _ in 0..KEYS_PER_BLOCK {
            token(&peer.read_line());
        }
    }

    // The lists amount to more than 12 MB, above the default `max_output_buffer` of 8 MiB. Nothing
    // signals that the buffers are full, so leave the server time to fill them.
    peer.send(format!("L - {KEYS}\n").repeat(LISTS).as_bytes());
    std::thread::sleep(Duration::from_millis(300));
    for _ in 0..LISTS {
        for _ in 0..KEYS {
            assert!(peer.read_line().starts_with("l y"));
        }
        assert_eq!(peer.read_line(), format!("L - {KEYS}"));
    }
}

#[test]
fn receives_large_reply() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    // A list of these keys exceeds 80 KB, several times the client's read buffer of 16 KiB.
    for number in 0..200 {
        let key = format!("{}{number}", "k".repeat(400));
        client.acquire(key).lease(LEASE).block().unwrap().detach();
    }

    for _ in 0..50 {
        let page = client.locks("", None, 1000).block().unwrap();
        assert_eq!(page.locks.len(), 200);
    }
}

#[test]
fn mixes_blocking_calls_and_futures() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);

    std::thread::scope(|scope| {
        for thread in 0..8 {
            let client = &client;
            scope.spawn(move || {
                for round in 0..60 {
                    // Every other round contends for the key that all threads share.
                    let key = if round % 2 == 0 {
                        "shared".to_owned()
                    } else {
                        format!("k{thread}")
                    };
                    let lock = client.acquire(key).wait(TIMEOUT);
                    // Every third round uses a future, so each kind of call gets each kind of key.
                    let lock = if round % 3 == 0 {
                        pollster::block_on(async { lock.await })
                    } else {
                        lock.block()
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
    let mut peer = fixture.peer(&server, "ca.pem").unwrap();
    peer.send(b"A k 30 0\n");
    eventually("the waiter", || {
        client.waiters("k", 1).block().unwrap().count == 1
    });

    server.stop_blocking().unwrap();
    assert!(peer.read_line().starts_with("E A k unavailable"));
    // Without a `close_notify` alert, rustls would report an unexpected EOF as an error.
    peer.expect_eof();
    drop(lock);
}
