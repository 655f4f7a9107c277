//! Clients that request very much output, or more than they read.

use crate::{
    FLOOD_DURATION, MIB, Memory, SAMPLE_INTERVAL, assert_not_delayed, connect_small_buffer, status,
    until_status,
};
use fairlock_processes::bystander::Bystander;
use fairlock_protocol::limits::{NAME_BYTES, ROWS_MAX};
use fairlock_test_support::{Node, RawClient, TIMEOUT, eventually, token};
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// The number of requests that a holder pipelines before it reads their replies.
const BATCH: usize = 1000;

/// Each client stays below its own output limit, but together they exceed the total.
#[test]
fn unread_replies_are_bounded() {
    /// Few enough to finish before the 10 s TCP timeout, whose disconnects are not counted.
    const READERS: u64 = 16;
    /// Each reply has over 400 bytes, so a reader's 8 MB exceed the 4 MiB that the kernel buffers.
    const REQUESTS: usize = 20_000;
    /// The test waits for this many disconnects. One would not show in the number of connections
    /// while the node still counts the bystander.
    const MIN_DISCONNECTS: u64 = 2;
    /// A margin above the total output limit, and far below the 128 MB of all replies.
    const MAX_GROWTH: u64 = 12 * MIB;
    const MAX_RETAINED: u64 = 4 * MIB;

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
    until_status(&mut monitor, "connections", |count| count > READERS);
    let mut memory = Memory::baseline(&node);
    let bystander = Bystander::start(&node);

    // Pipeline requests without reading, until the server disconnects clients.
    let lines = "I k\n".repeat(REQUESTS);
    for mut reader in &readers {
        // The server may disconnect the client during the write.
        let _ = reader.write_all(lines.as_bytes());
    }
    let started = Instant::now();
    while node.limit_hits("max_output_buffer_total") < MIN_DISCONNECTS {
        assert!(started.elapsed() < TIMEOUT, "the limit was not enforced");
        std::thread::sleep(SAMPLE_INTERVAL);
        memory.sample();
    }
    assert_not_delayed(bystander, "unread replies");
    memory.assert_growth_below(MAX_GROWTH);

    // The node has disconnected some readers, but the monitor is not the only connection left.
    let remaining = status(&mut monitor, "connections");
    assert!(
        1 < remaining && remaining <= READERS,
        "{remaining} are left"
    );

    // Every disconnect is counted exactly once. The monitor is the only other connection.
    eventually("the limits to count every disconnect", || {
        let connected_readers = status(&mut monitor, "connections") - 1;
        let counted =
            node.limit_hits("max_output_buffer") + node.limit_hits("max_output_buffer_total");
        connected_readers + counted == READERS
    });

    drop(readers);
    memory.assert_released("unread replies", MAX_RETAINED);
}

/// Many clients pipeline status requests as fast as they can, and never read a reply.
#[test]
fn flooding_clients_do_not_starve_others() {
    const READERS: u64 = 1000;
    /// These make a write of 64 KiB.
    const REQUESTS_PER_WRITE: usize = 32 << 10;
    /// Higher than usual, because each of the bystander's two requests waits for one turn of every
    /// other connection.
    const MAX_P99: Duration = Duration::from_secs(2);
    /// The replies to one write of every client would take several GiB.
    const MAX_GROWTH: u64 = 400 * MIB;
    const MAX_RETAINED: u64 = 16 * MIB;

    let node = Node::ephemeral(&[]);
    let mut monitor = node.connect();
    let mut readers: Vec<TcpStream> = (0..READERS).map(|_| connect_small_buffer(&node)).collect();
    for socket in &readers {
        socket.set_nonblocking(true).expect("set socket option");
    }
    until_status(&mut monitor, "connections", |count| count > READERS);

    let mut memory = Memory::baseline(&node);
    let bystander = Bystander::start(&node);
    let lines = "S\n".repeat(REQUESTS_PER_WRITE);
    let started = Instant::now();
    while started.elapsed() < FLOOD_DURATION {
        for reader in &mut readers {
            // The socket buffer is expected to fill up.
            let _ = reader.write(lines.as_bytes());
        }
        memory.sample();
    }

    let latencies = bystander.finish("flooding clients");
    assert!(latencies.p99 < MAX_P99, "{latencies:?}");
    memory.assert_growth_below(MAX_GROWTH);

    drop(readers);
    memory.assert_released("flooding clients", MAX_RETAINED);
}

/// Acquires `keys` with one write, and returns the lines that release them.
fn acquire_all(holder: &mut RawClient, keys: &[String]) -> String {
    let acquires: String = keys.iter().map(|key| format!("A {key} 600 5\n")).collect();
    holder.send(acquires.as_bytes());

    let mut releases = String::new();
    for key in keys {
        let held = token(&holder.read_line());
        releases.push_str(&format!("R {key} {held}\n"));
    }
    releases
}

/// Returns the `BATCH` keys of one batch.
fn batch_keys(prefix: &str, batch: usize) -> Vec<String> {
    (0..BATCH)
        .map(|number| format!("{prefix}-{batch}-{number}"))
        .collect()
}

/// Grants to waiters are asynchronous, so backpressure on input cannot limit them.
#[test]
fn unread_grants_are_bounded() {
    /// Few enough that the kernel, which buffers up to 4 MiB for each, cannot hold their grants.
    const CLIENTS: usize = 2;
    const KEYS: usize = 100_000;
    /// Long keys make long grants: about 50 MB in all.
    const PREFIX_BYTES: usize = 480;
    /// Half of what the grants would take.
    const MAX_GROWTH: u64 = 24 * MIB;
    const MAX_RETAINED: u64 = 8 * MIB;

    let node = Node::with_metrics(&["--max-output-buffer-total", "8MiB"]);
    let mut holder = node.connect();
    let mut slow: Vec<TcpStream> = (0..CLIENTS).map(|_| connect_small_buffer(&node)).collect();

    // The holder acquires every key, and clients that never read wait for them.
    let prefix = "k".repeat(PREFIX_BYTES);
    let mut release_batches = Vec::new();
    for batch in 0..KEYS / BATCH {
        let keys = batch_keys(&prefix, batch);
        let releases = acquire_all(&mut holder, &keys);
        release_batches.push(releases);

        let waits: String = keys.iter().map(|key| format!("A {key} 600 0\n")).collect();
        let socket = &mut slow[batch % CLIENTS];
        socket.write_all(waits.as_bytes()).expect("send request");
    }
    until_status(&mut holder, "waiting", |count| count >= KEYS as u64);

    // Each release queues a grant for one of those clients.
    let mut memory = Memory::baseline(&node);
    let bystander = Bystander::start(&node);
    for releases in release_batches {
        holder.send(releases.as_bytes());
        for _ in 0..BATCH {
            assert!(holder.read_line().ends_with(" ok"));
        }
        memory.sample();
    }

    assert!(node.limit_hits("max_output_buffer_total") > 0);
    assert_not_delayed(bystander, "unread grants");
    memory.assert_growth_below(MAX_GROWTH);

    drop(slow);
    memory.assert_released("unread grants", MAX_RETAINED);
}

/// Lists all keys, and returns the number of rows.
fn list_all(client: &mut RawClient) -> usize {
    client.send_line(&format!("L - {ROWS_MAX}"));

    // The reply to `L` follows the rows.
    let mut rows = 0;
    loop {
        let line = client.read_line();
        if line.starts_with("L ") {
            return rows;
        }
        rows += 1;
    }
}

#[test]
fn large_listings_do_not_block() {
    const LISTERS: usize = 4;
    /// Fewer than `ROWS_MAX`, so that every listing is complete.
    const KEYS: usize = 50_000;
    /// Both are margins, and not limits of the server.
    const MAX_GROWTH: u64 = 16 * MIB;
    const MAX_RETAINED: u64 = 4 * MIB;

    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    for batch in 0..KEYS / BATCH {
        acquire_all(&mut holder, &batch_keys("key", batch));
    }

    // Several clients list all keys in a loop.
    let mut memory = Memory::baseline(&node);
    let bystander = Bystander::start(&node);
    let stop = Instant::now() + FLOOD_DURATION;
    std::thread::scope(|scope| {
        for _ in 0..LISTERS {
            let mut client = node.connect();
            scope.spawn(move || {
                while Instant::now() < stop {
                    let rows = list_all(&mut client);
                    // The bystander's key may add a row.
                    assert!(rows >= KEYS, "{rows} rows");
                }
            });
        }
        memory.sample_until(stop);
    });

    assert_not_delayed(bystander, "lists in a loop");
    memory.assert_growth_below(MAX_GROWTH);
    memory.assert_released("lists in a loop", MAX_RETAINED);
}
