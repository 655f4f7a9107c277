//! Half-closed, slow, idle and excess connections.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `R` (release),
//! `I` (inspect), `L` (list), `P` (ping) and `S` (status). A wait of 0 has no limit.

use crate::nodes::{allow_many_sockets, server, server_with};
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::protocol::limits::ROWS_MAX;
use fairlock::__internal::server::view;
use fairlock::server::ByteSize;
use fairlock_test_support::{RawClient, TIMEOUT, field, token, until, until_waiting};
use std::io::{Read, Write};
use std::time::{Duration, Instant};

/// A `max_output_buffer` that a test can fill quickly.
const SMALL_OUTPUT_BUFFER: ByteSize = ByteSize(64 << 10);

#[test]
fn half_close_delivers_pending_replies() {
    let server = server();
    let mut client = RawClient::connect(server.address());
    // The second acquire waits behind the first, and the last line is incomplete.
    client.send(b"A k 30 5\nP #1\nA k 30 0\nhalf a li");
    client.shutdown_write();

    token(&client.read_line());
    assert_eq!(client.read_line(), "P #1");
    client.expect_eof();

    // The lock outlives the connection, but the waiter does not.
    let mut other = RawClient::connect(server.address());
    until_waiting(&mut other, "k", 0);
    assert!(other.request("I k").starts_with("I k held "));
}

/// Reads and discards input until the connection ends or is reset.
fn discard_until_closed(client: &RawClient) {
    let started = Instant::now();
    let mut sink = vec![0; 128 << 10];
    while let Ok(1..) = client.socket().read(&mut sink) {
        assert!(started.elapsed() < TIMEOUT);
    }
}

#[test]
fn slow_consumer_is_disconnected() {
    // The grants amount to 1 MB, far more than the output buffer and the small socket buffers hold.
    const KEYS: usize = 2000;
    const KEY_PADDING: usize = 480;
    const RELEASES_PER_BATCH: usize = 200;

    let server = server_with(|settings| settings.max_output_buffer = SMALL_OUTPUT_BUFFER);
    let mut holder = RawClient::connect(server.address());
    let mut slow = RawClient::with_small_buffers(server.address());

    // The holder takes every key.
    let pad = "k".repeat(KEY_PADDING);
    let acquires = String::from_iter((0..KEYS).map(|key| format!("A {pad}{key} 3600 0\n")));
    holder.send(acquires.as_bytes());
    let mut releases = Vec::new();
    for key in 0..KEYS {
        let held = token(&holder.read_line());
        releases.push(format!("R {pad}{key} {held}\n"));
    }

    // The slow client queues for each.
    slow.send(acquires.as_bytes());
    until(&mut holder, "S", |reply| {
        reply.contains(&format!(" waiting={KEYS} "))
    });

    // Each release grants a key to the slow client, until its output buffer overflows.
    let mut bystander = RawClient::connect(server.address());
    for batch in releases.chunks(RELEASES_PER_BATCH) {
        holder.send(batch.concat().as_bytes());
        for _ in batch {
            assert!(holder.read_line().ends_with(" ok"));
        }
        bystander.expect_no_reply();
    }

    // Only the holder and the bystander remain.
    until(&mut holder, "S", |reply| reply.contains(" connections=2 "));
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::OutputBuffer), 1);

    // The server closes the connection and revokes the unsent grants.
    discard_until_closed(&slow);
    until(&mut holder, "S", |reply| reply.contains(" waiting=0 "));

    // The grants that reached the socket stay held. Their number depends on the kernel, so require
    // only that a tenth of all grants were revoked.
    let reply = holder.request("S");
    let held: usize = field(&reply, "held").parse().expect("a number");
    assert!(
        held < KEYS * 9 / 10,
        "unsent grants are still held: {reply}"
    );
}

#[test]
fn backpressure_loses_no_replies() {
    // Each reply repeats the key, so they amount to over 1.5 MB, far above `max_output_buffer`.
    const REQUESTS: usize = 3000;
    const KEY_LENGTH: usize = 500;
    // Nothing signals that the buffers are full, so the probes span half a second.
    const PROBES: u32 = 50;
    const PROBE_INTERVAL: Duration = Duration::from_millis(10);

    let server = server_with(|settings| settings.max_output_buffer = SMALL_OUTPUT_BUFFER);
    let mut client = RawClient::with_small_buffers(server.address());
    let key = "k".repeat(KEY_LENGTH);
    let held = client.acquire(&format!("A {key} 3600 5"));

    // A thread pipelines the requests, and nobody reads the replies yet.
    let mut writer = client.socket().try_clone().expect("clone socket");
    let sender = std::thread::spawn(move || {
        let lines = format!("I {key}\n").repeat(REQUESTS);
        writer.write_all(lines.as_bytes()).expect("write");
    });

    // Other clients are served while backpressure blocks the sender.
    let mut other = RawClient::connect(server.address());
    for _ in 0..PROBES {
        std::thread::sleep(PROBE_INTERVAL);
        other.expect_no_reply();
    }

    for _ in 0..REQUESTS {
        assert!(client.read_line().contains(&format!(" held {held} ")));
    }
    sender.join().expect("sender thread");
}

#[test]
fn idle_timeout_requires_client_id() {
    const PINGS_PER_TIMEOUT: u32 = 15;
    const PINGS: u32 = 2 * PINGS_PER_TIMEOUT;

    // Long enough that a busy machine does not delay a ping past it.
    let idle_timeout = Duration::from_secs(3);
    let server = server_with(|settings| settings.idle_timeout = idle_timeout);

    let mut anonymous = RawClient::connect(server.address());
    anonymous.expect_no_reply();

    // Start before the hello, so that the measured time is never too short.
    let started = Instant::now();
    let mut silent = RawClient::with_id(server.address(), 'a');
    let mut alive = RawClient::with_id(server.address(), 'b');

    // One client pings for twice the timeout.
    let mut writer = alive.socket().try_clone().expect("clone socket");
    let pings = std::thread::spawn(move || {
        for _ in 0..PINGS {
            std::thread::sleep(idle_timeout / PINGS_PER_TIMEOUT);
            writer.write_all(b"P\n").expect("write");
        }
    });

    // Only the silent client with an ID is disconnected.
    silent.expect_eof();
    assert!(started.elapsed() >= idle_timeout);
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::IdleTimeout), 1);

    pings.join().expect("sender thread");
    for _ in 0..PINGS {
        assert_eq!(alive.read_line(), "P");
    }
    anonymous.expect_no_reply();
}

#[test]
fn excess_connection_is_rejected() {
    const MAX_CONNECTIONS: u32 = 3;

    let server = server_with(|settings| settings.max_connections = MAX_CONNECTIONS);
    let mut clients: Vec<RawClient> = (0..MAX_CONNECTIONS)
        .map(|_| RawClient::connect(server.address()))
        .collect();
    for client in &mut clients {
        client.expect_no_reply();
    }

    let mut excess = RawClient::connect(server.address());
    let reply = excess.read_line();
    assert!(
        reply.starts_with("E ? - busy ") && reply.contains("max_connections"),
        "{reply}"
    );
    excess.expect_eof();
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::Connections), 1);

    // A new client is admitted once another has left.
    clients.pop();
    let remaining = format!(" connections={} ", clients.len());
    until(&mut clients[0], "S", |reply| reply.contains(&remaining));
    RawClient::connect(server.address()).expect_no_reply();
}

#[test]
fn full_server_evicts_silent_connections() {
    // The clients `established`, `silent` and `partial` reach the limit.
    const MAX_CONNECTIONS: u32 = 3;
    // The number of sockets that the server keeps above its limit before it evicts any.
    const SPARE_SOCKETS: usize = 4;

    let server = server_with(|settings| settings.max_connections = MAX_CONNECTIONS);
    let connect = || RawClient::connect(server.address());
    let mut established = connect();
    established.expect_no_reply();

    let mut silent = connect();
    let mut partial = connect();
    partial.send(b"P #1");

    // Once the spare sockets are taken, each new connection evicts the oldest one that has sent no
    // complete line.
    let mut spare: Vec<RawClient> = (0..SPARE_SOCKETS).map(|_| connect()).collect();
    let mut evicts_silent = connect();
    let mut evicts_partial = connect();
    silent.expect_eof();
    partial.expect_eof();

    // The evictions have made room for two clients, but not for a third.
    evicts_silent.expect_no_reply();
    evicts_partial.expect_no_reply();
    let reply = spare[0].request("P");
    assert!(reply.starts_with("E ? - busy max_connections "), "{reply}");
    established.expect_no_reply();

    // Two evictions and one rejection.
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::Connections), 3);
}

/// Releases every held lock, by the tokens in a listing.
fn release_all(client: &mut RawClient) {
    client.send_line(&format!("L - {ROWS_MAX}"));
    let mut releases = Vec::new();
    loop {
        let reply = client.read_line();
        match reply.split(' ').collect::<Vec<_>>()[..] {
            ["l", key, token, ..] => releases.push(format!("R {key} {token}\n")),
            ["L", ..] => break,
            _ => panic!("{reply}"),
        }
    }

    client.send(releases.concat().as_bytes());
    for _ in releases {
        assert!(client.read_line().ends_with(" ok"));
    }
}

#[test]
fn connection_churn_leaves_no_waiters() {
    const CLIENTS: usize = 1000;
    // The second round reuses whatever the first has freed.
    const ROUNDS: u32 = 2;

    allow_many_sockets();
    let server = server();
    let mut watcher = RawClient::connect(server.address());

    for _ in 0..ROUNDS {
        // Each client takes a key of its own, and asks for one that all of them want.
        let mut clients: Vec<RawClient> = (0..CLIENTS)
            .map(|_| RawClient::connect(server.address()))
            .collect();
        for (number, client) in clients.iter_mut().enumerate() {
            client.send_line(&format!("A own{number} 3600 5\nA shared 3600 0"));
        }
        for client in &mut clients {
            token(&client.read_line());
        }
        let with_watcher = format!(" connections={} ", CLIENTS + 1);
        until(&mut watcher, "S", |reply| reply.contains(&with_watcher));

        // The waiters disappear with their connections, but the locks remain.
        drop(clients);
        until(&mut watcher, "S", |reply| {
            reply.contains(" connections=1 ") && reply.contains(" waiting=0 ")
        });

        release_all(&mut watcher);
    }
}
