//! Half-closed, slow, idle and excess connections.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `R` (release),
//! `I` (inspect), `L` (list), `P` (ping) and `S` (status). A wait of 0 has no limit.

use crate::nodes::{server, server_with};
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::server::view;
use fairlock::server::ByteSize;
use fairlock_test_support::{RawClient, TIMEOUT, field, token, until, until_waiting};
use std::io::Read;
use std::time::{Duration, Instant};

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

#[test]
fn slow_consumer_is_disconnected() {
    let server = server_with(|settings| settings.max_output_buffer = ByteSize(64 << 10));
    let mut holder = RawClient::connect(server.address());
    let mut slow = RawClient::with_small_buffers(server.address());

    // The holder takes every key, and the slow client queues for each. The grants amount to 1 MB,
    // far more than the output buffer and the small socket buffers hold.
    let pad = "k".repeat(480);
    let count = 2000;
    let acquires = String::from_iter((0..count).map(|key| format!("A {pad}{key} 3600 0\n")));
    holder.send(acquires.as_bytes());
    let releases = (0..count).map(|key| format!("R {pad}{key} {}\n", token(&holder.read_line())));
    let releases = Vec::from_iter(releases);
    slow.send(acquires.as_bytes());
    until(&mut holder, "S", |reply| {
        reply.contains(&format!(" waiting={count} "))
    });

    // Each release grants a key to the slow client, until its output buffer overflows.
    let mut bystander = RawClient::connect(server.address());
    for block in releases.chunks(200) {
        holder.send(block.concat().as_bytes());
        for _ in block {
            assert!(holder.read_line().ends_with(" ok"));
        }
        bystander.expect_no_reply();
    }

    // Only the holder and the bystander remain.
    until(&mut holder, "S", |reply| reply.contains(" connections=2 "));
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::OutputBuffer), 1);

    // The server closes the connection and revokes the unsent grants.
    let started = Instant::now();
    let mut sink = vec![0; 128 << 10];
    while slow.socket().read(&mut sink).is_ok_and(|count| count > 0) {
        assert!(started.elapsed() < TIMEOUT);
    }
    until(&mut holder, "S", |reply| reply.contains(" waiting=0 "));

    // The grants that reached the socket stay held. Their number depends on the kernel, so require
    // only that a tenth of all grants were revoked.
    let reply = holder.request("S");
    let held: usize = field(&reply, "held").parse().expect("a number");
    assert!(
        held < count * 9 / 10,
        "unsent grants are still held: {reply}"
    );
}

#[test]
fn backpressure_loses_no_replies() {
    let server = server_with(|settings| settings.max_output_buffer = ByteSize(64 << 10));
    let mut client = RawClient::with_small_buffers(server.address());
    let key = "k".repeat(500);
    let held = client.acquire(&format!("A {key} 3600 5"));

    let mut writer = client.socket().try_clone().expect("clone socket");
    // The replies amount to more than 1.5 MB, far above `max_output_buffer`.
    let count = 3000;
    let sender = std::thread::spawn(move || {
        let lines = format!("I {key}\n").repeat(count);
        std::io::Write::write_all(&mut writer, lines.as_bytes()).expect("write");
    });

    // Other clients are served while backpressure blocks the sender.
    let mut other = RawClient::connect(server.address());
    for _ in 0..50 {
        // Nothing signals that the buffers are full, so leave the sender time to fill them.
        std::thread::sleep(Duration::from_millis(10));
        other.expect_no_reply();
    }

    for _ in 0..count {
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
            std::io::Write::write_all(&mut writer, b"P\n").expect("write");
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
    let server = server_with(|settings| settings.max_connections = 3);
    let mut clients: Vec<RawClient> = (0..3)
        .map(|_| RawClient::connect(server.address()))
        .collect();
    for client in &mut clients {
        client.expect_no_reply();
    }

    let mut fourth = RawClient::connect(server.address());
    let reply = fourth.read_line();
    assert!(
        reply.starts_with("E ? - busy ") && reply.contains("max_connections"),
        "{reply}"
    );
    fourth.expect_eof();
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::Connections), 1);

    // A new client is admitted once another has left.
    clients.pop();
    until(&mut clients[0], "S", |reply| {
        reply.contains(" connections=2 ")
    });
    RawClient::connect(server.address()).expect_no_reply();
}

#[test]
fn full_server_evicts_silent_connections() {
    let server = server_with(|settings| settings.max_connections = 3);
    let connect = || RawClient::connect(server.address());
    let mut established = connect();
    established.expect_no_reply();

    let mut silent = connect();
    let mut partial = connect();
    partial.send(b"P #1");

    // Four sockets may exceed the limit, so the last two of these six each evict the oldest
    // connection that has sent no line.
    let mut late: Vec<RawClient> = (0..6).map(|_| connect()).collect();
    silent.expect_eof();
    partial.expect_eof();

    // The evictions have made room for two clients, but not for a third.
    late[4].expect_no_reply();
    late[5].expect_no_reply();
    let reply = late[0].request("P");
    assert!(reply.starts_with("E ? - busy max_connections "), "{reply}");
    established.expect_no_reply();

    // Two evictions and one rejection.
    let node = view(&server).status().expect("server running");
    assert_eq!(node.counters.limit(Limit::Connections), 3);
}

#[test]
fn connection_churn_leaves_no_waiters() {
    fairlock_test_support::allow_open_files(4096);
    let server = server();
    let mut watcher = RawClient::connect(server.address());

    for _ in 0..2 {
        let mut clients: Vec<RawClient> = (0..1000)
            .map(|_| RawClient::connect(server.address()))
            .collect();
        for (number, client) in clients.iter_mut().enumerate() {
            client.send_line(&format!("A own{number} 3600 5\nA shared 3600 0"));
        }
        for client in &mut clients {
            token(&client.read_line());
        }
        // The clients and the watcher.
        until(&mut watcher, "S", |reply| {
            reply.contains(" connections=1001 ")
        });

        drop(clients);
        until(&mut watcher, "S", |reply| {
            reply.contains(" connections=1 ") && reply.contains(" waiting=0 ")
        });

        // Release everything for the next round.
        let reply = watcher.request("I shared");
        if let Some(held) = reply.strip_prefix("I shared held ") {
            let token = held.split(' ').next().expect("a token");
            watcher.request(&format!("R shared {token}"));
        }
        watcher.send_line("L own 100000");
        let mut releases = Vec::new();
        loop {
            let reply = watcher.read_line();
            let fields: Vec<&str> = reply.split(' ').collect();
            if fields[0] == "L" {
                break;
            }
            releases.push(format!("R {} {}", fields[1], fields[2]));
        }
        watcher.send_line(&releases.join("\n"));
        for _ in releases {
            assert!(watcher.read_line().ends_with(" ok"));
        }
    }
}
