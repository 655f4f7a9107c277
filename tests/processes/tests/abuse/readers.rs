//! Clients that request more output than they read.

use crate::{MAX_P99, MIB, assert_memory_released, connect_small_buffer, status};
use fairlock_processes::bystander::Bystander;
use fairlock_protocol::limits::{NAME_BYTES, ROWS_MAX};
use fairlock_test_support::{Node, TIMEOUT, token};
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Each client stays below its own output limit, but together they exceed the total.
#[test]
fn unread_replies_are_bounded() {
    // Few enough to finish before the 10 s TCP timeout, whose disconnects are not counted.
    const READERS: usize = 16;

    let node = Node::with_metrics(&[
        "--max-output-buffer",
        "256KiB",
        "--max-output-buffer-total",
        "512KiB",
    ]);
    let mut monitor = node.connect();

    // A long name makes long replies to short requests.
    monitor.request(&format!("H 1 name={}", "%01".repeat(NAME_BYTES)));
    monitor.acquire("A k 600 5");

    let readers: Vec<TcpStream> = (0..READERS).map(|_| connect_small_buffer(&node)).collect();
    while status(&mut monitor, "connections") <= READERS as u64 {}
    let before = node.rss();
    let bystander = Bystander::start(&node);

    // Pipeline requests without reading, until the server disconnects clients.
    let lines = "I k\n".repeat(20_000);
    let mut peak = before;
    for mut reader in &readers {
        // The server may disconnect the client during the write.
        let _ = reader.write_all(lines.as_bytes());
    }
    let started = Instant::now();
    while node.limit_hits("max_output_buffer_total") < 2 {
        assert!(started.elapsed() < TIMEOUT, "the limit was not enforced");
        std::thread::sleep(Duration::from_millis(20));
        peak = peak.max(node.rss());
    }

    let latencies = bystander.finish("unread replies");
    let remaining = status(&mut monitor, "connections");
    println!("{remaining} connections are left");

    // Every disconnect is counted exactly once. The monitor is the only other connection.
    let counted =
        || node.limit_hits("max_output_buffer") + node.limit_hits("max_output_buffer_total");
    let started = Instant::now();
    while READERS as u64 + 1 - status(&mut monitor, "connections") != counted() {
        assert!(started.elapsed() < TIMEOUT, "{} were counted", counted());
    }

    assert!(peak < before + 12 * MIB, "{peak} after {before}");
    assert!(latencies.p99 < MAX_P99);
    assert!((2..=READERS as u64).contains(&remaining));

    drop(readers);
    assert_memory_released(&node, "unread replies", before, peak, 4 * MIB);
}

/// Many clients pipeline status requests as fast as they can, and never read a reply.
#[test]
fn flooding_clients_do_not_starve_others() {
    const READERS: u64 = 1000;

    let node = Node::ephemeral(&[]);
    let mut monitor = node.connect();
    let mut readers: Vec<TcpStream> = (0..READERS).map(|_| connect_small_buffer(&node)).collect();
    for socket in &readers {
        socket.set_nonblocking(true).expect("set socket option");
    }
    while status(&mut monitor, "connections") <= READERS {}

    let before = node.rss();
    let bystander = Bystander::start(&node);
    let lines = "S\n".repeat(32 << 10);
    let mut peak = 0;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        for reader in &mut readers {
            // The socket buffer is expected to fill up.
            let _ = reader.write(lines.as_bytes());
        }
        peak = peak.max(node.rss());
    }

    let latencies = bystander.finish("flooding clients");
    // Each of a pair's two requests waits for one turn of every other connection.
    assert!(latencies.p99 < Duration::from_secs(2));
    // The replies to one write of every client would take several GiB.
    assert!(peak < before + 400 * MIB, "{peak} after {before}");

    drop(readers);
    assert_memory_released(&node, "flooding clients", before, peak, 16 * MIB);
}

/// Grants to waiters are asynchronous, so backpressure on input cannot limit them.
#[test]
fn unread_grants_are_bounded() {
    /// Few enough that the kernel, which buffers up to 4 MiB for each, cannot hold their grants.
    const CLIENTS: usize = 2;
    const BATCHES: usize = 100;
    const KEYS_PER_BATCH: usize = 1000;

    let node = Node::with_metrics(&["--max-output-buffer-total", "8MiB"]);
    let mut holder = node.connect();
    let mut slow: Vec<TcpStream> = (0..CLIENTS).map(|_| connect_small_buffer(&node)).collect();
    // Long keys make long grants: about 50 MB in all, which is twice the bound on the growth.
    let pad = "k".repeat(480);
    let key = |batch: usize, number: usize| format!("{pad}-{batch}-{number}");

    // The holder acquires every key, and clients that never read wait for them.
    let mut releases: Vec<String> = Vec::new();
    for batch in 0..BATCHES {
        let lines: String = (0..KEYS_PER_BATCH)
            .map(|number| format!("A {} 600 5\n", key(batch, number)))
            .collect();
        holder.send(lines.as_bytes());

        let mut release = String::new();
        for number in 0..KEYS_PER_BATCH {
            let held = token(&holder.read_line());
            release.push_str(&format!("R {} {held}\n", key(batch, number)));
        }
        releases.push(release);

        let lines: String = (0..KEYS_PER_BATCH)
            .map(|number| format!("A {} 600 0\n", key(batch, number)))
            .collect();
        let socket = &mut slow[batch % CLIENTS];
        socket.write_all(lines.as_bytes()).expect("send request");
    }
    while status(&mut holder, "waiting") < (BATCHES * KEYS_PER_BATCH) as u64 {}

    // Each release queues a grant for one of those clients.
    let before = node.rss();
    let bystander = Bystander::start(&node);
    let mut peak = before;
    for release in releases {
        holder.send(release.as_bytes());
        for _ in 0..KEYS_PER_BATCH {
            assert!(holder.read_line().ends_with(" ok"));
        }
        peak = peak.max(node.rss());
    }

    assert!(node.limit_hits("max_output_buffer_total") > 0);
    let latencies = bystander.finish("unread grants");
    assert!(latencies.p99 < MAX_P99);
    assert!(peak < before + 24 * MIB, "{peak} after {before}");

    drop(slow);
    assert_memory_released(&node, "unread grants", before, peak, 8 * MIB);
}

#[test]
fn large_listings_do_not_block() {
    const BATCHES: usize = 50;
    const KEYS_PER_BATCH: usize = 1000;
    const KEYS: usize = BATCHES * KEYS_PER_BATCH;

    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    for batch in 0..BATCHES {
        let lines: String = (0..KEYS_PER_BATCH)
            .map(|number| format!("A key-{batch}-{number} 600 5\n"))
            .collect();
        holder.send(lines.as_bytes());
        for _ in 0..KEYS_PER_BATCH {
            token(&holder.read_line());
        }
    }

    // Four clients list all keys in a loop.
    let before = node.rss();
    let bystander = Bystander::start(&node);
    let stop = Instant::now() + Duration::from_secs(3);
    let readers: Vec<_> = (0..4)
        .map(|_| {
            let mut client = node.connect();
            std::thread::spawn(move || {
                let mut lists = 0;
                while Instant::now() < stop {
                    client.send_line(&format!("L - {ROWS_MAX}"));
                    let mut rows = 0;
                    while !client.read_line().starts_with("L ") {
                        rows += 1;
                    }

                    // The bystander's key may add a row.
                    assert!(rows >= KEYS, "{rows} rows");
                    lists += 1;
                }
                lists
            })
        })
        .collect();

    let mut peak = before;
    while Instant::now() < stop {
        peak = peak.max(node.rss());
        std::thread::sleep(Duration::from_millis(20));
    }

    let lists: usize = readers
        .into_iter()
        .map(|reader| reader.join().expect("listing thread"))
        .sum();
    println!("{lists} lists of {KEYS} rows");

    let latencies = bystander.finish("lists in a loop");
    assert!(latencies.p99 < MAX_P99);
    assert!(peak < before + 16 * MIB);
    assert_memory_released(&node, "lists in a loop", before, peak, 4 * MIB);
}
