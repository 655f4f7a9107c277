//! Behaviour at scale and at resource limits.

use fairlock_test_support::{Node, RawClient, allow_open_files, binary, field, token, until};
use std::process::Command;
use std::time::{Duration, Instant};

#[test]
fn serves_5000_connections() {
    const CLIENTS: u64 = 5000;
    /// The clients and the monitor.
    const CONNECTIONS: u64 = CLIENTS + 1;
    /// A margin: this process and the node each need one descriptor per connection.
    const OPEN_FILES: u64 = 12_000;
    /// A buffer for one line of the maximum length would already exceed this.
    const MAX_BYTES_PER_CONNECTION: u64 = 4096;

    allow_open_files(OPEN_FILES);
    let node = Node::ephemeral(&[]);
    let idle = node.rss();

    // All clients connect, and stay idle.
    let mut clients: Vec<RawClient> = (0..CLIENTS).map(|_| node.connect()).collect();
    let mut monitor = node.connect();
    let all_connected = format!(" connections={CONNECTIONS} ");
    until(&mut monitor, "S", |reply| reply.contains(&all_connected));
    let per_connection = (node.rss() - idle) / CONNECTIONS;
    println!("{per_connection} bytes for an idle connection");

    // Each client holds a key of its own, and all but one wait for a common key. A wait of 0
    // has no limit, and the leases of 60 s outlast the test.
    for (number, client) in clients.iter_mut().enumerate() {
        client.send_line(&format!("A k{number} 60 5\nA shared 60 0"));
    }
    for client in &mut clients {
        token(&client.read_line());
    }
    let all_queued = format!(" waiting={} ", CLIENTS - 1);
    until(&mut monitor, "S", |reply| reply.contains(&all_queued));

    let per_connection = (node.rss() - idle) / CONNECTIONS;
    println!("{per_connection} bytes for a connection that holds one key and waits for another");
    assert!(per_connection < MAX_BYTES_PER_CONNECTION);

    // The node notices every disconnect.
    drop(clients);
    until(&mut monitor, "S", |reply| reply.contains(" connections=1 "));
}

/// Acquires `keys` keys and releases them again. Returns the node's memory while all were held.
/// The leases of 600 s outlast the test.
fn fill_and_release(node: &Node, client: &mut RawClient, keys: u64) -> u64 {
    /// The number of requests in flight.
    const KEYS_PER_BLOCK: u64 = 1000;

    let mut releases = Vec::new();
    for block in 0..keys / KEYS_PER_BLOCK {
        let key = |number: u64| format!("key-{block:04}-{number:010}");
        let lines: String = (0..KEYS_PER_BLOCK)
            .map(|number| format!("A {} 600 5\n", key(number)))
            .collect();
        client.send(lines.as_bytes());

        let mut release = String::new();
        for number in 0..KEYS_PER_BLOCK {
            let token = token(&client.read_line());
            release.push_str(&format!("R {} {token}\n", key(number)));
        }
        releases.push(release);
    }
    let full = node.anonymous_rss();

    for release in releases {
        client.send(release.as_bytes());
        for _ in 0..KEYS_PER_BLOCK {
            assert!(client.read_line().ends_with(" ok"));
        }
    }
    full
}

#[test]
fn releases_memory_of_200k_keys() {
    const KEYS: u64 = 200_000;
    const MIB: u64 = 1 << 20;
    // The allocator keeps a little after the first round, but that must not accumulate. Both limits
    // are empirical margins.
    const MAX_RETAINED: u64 = 8 * MIB;
    const MAX_GROWTH: u64 = 2 * MIB;

    let node = Node::ephemeral(&[]);
    let mut client = node.connect();
    let before = node.anonymous_rss();

    let full = fill_and_release(&node, &mut client, KEYS);
    let after = node.anonymous_rss();
    let per_key = (full - before) / KEYS;
    println!("{per_key} bytes per key; RSS {before} before, {full} at peak, {after} after");

    let again = fill_and_release(&node, &mut client, KEYS);
    let after_second = node.anonymous_rss();
    println!("second round: {again} at peak, {after_second} after");

    // A node that kept all the memory of the keys would exceed the limit.
    assert!(full > before + MAX_RETAINED, "{full} after {before}");

    assert!(after < before + MAX_RETAINED, "{after} after {before}");
    assert!(
        after_second < after + MAX_GROWTH,
        "{after_second} after {after}"
    );
}

#[test]
fn survives_descriptor_exhaustion() {
    /// The node's limit on open files.
    const DESCRIPTORS: usize = 40;
    /// A loose lower bound, because the node needs some of the descriptors for itself.
    const MIN_ACCEPTED: usize = 10;
    /// More than the node can accept. The rest wait in the listener's backlog.
    const EXTRA_CONNECTIONS: usize = 100;
    /// Enough round trips for the node to accept all that it can before the measurement.
    const PINGS: usize = 100;
    /// A busy loop would use most of a core.
    const MAX_CPU_SHARE: f64 = 0.2;

    let script =
        format!("ulimit -n {DESCRIPTORS}; exec \"$0\" serve --ephemeral --listen 127.0.0.1:0");
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(binary());
    let node = Node::spawn(command);
    let mut first = node.connect();
    first.acquire("A k 600 5");

    // Excess connections do not affect the first one.
    let others: Vec<RawClient> = (0..EXTRA_CONNECTIONS).map(|_| node.connect()).collect();
    for _ in 0..PINGS {
        first.expect_no_reply();
    }

    // The listener stays readable, but that causes no busy loop.
    let before = node.cpu_time();
    let started = Instant::now();
    std::thread::sleep(Duration::from_secs(1));
    let used = node.cpu_time() - before;
    let elapsed = started.elapsed();
    println!("{used:?} of CPU time in {elapsed:?}");
    assert!(
        used < elapsed.mul_f64(MAX_CPU_SHARE),
        "{used:?} in {elapsed:?}"
    );

    // The node did run out of descriptors.
    let reply = first.request("S");
    let accepted: usize = field(&reply, "connections").parse().expect("a number");
    println!("{accepted} connections with {DESCRIPTORS} descriptors");
    assert!((MIN_ACCEPTED..DESCRIPTORS).contains(&accepted), "{reply}");

    // It accepts again once descriptors are free.
    drop(others);
    until(&mut first, "S", |reply| reply.contains(" connections=1 "));
    node.connect().expect_no_reply();
}
