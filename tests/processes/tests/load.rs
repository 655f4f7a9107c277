//! Behaviour at scale and at resource limits.

use fairlock_test_support::{Node, RawClient, allow_open_files, binary, field, token, until};
use std::process::Command;
use std::time::{Duration, Instant};

#[test]
fn serves_5000_connections() {
    const CLIENTS: u64 = 5000;
    /// The clients and the monitor.
    const CONNECTIONS: u64 = CLIENTS + 1;

    allow_open_files(12_000);
    let node = Node::ephemeral(&[]);
    let idle = node.rss();

    let mut clients: Vec<RawClient> = (0..CLIENTS).map(|_| node.connect()).collect();
    let mut monitor = node.connect();
    let all_connected = format!(" connections={CONNECTIONS} ");
    until(&mut monitor, "S", |reply| reply.contains(&all_connected));
    let per_connection = (node.rss() - idle) / CONNECTIONS;
    println!("{per_connection} bytes for an idle connection");

    // Each client holds a key of its own, and all but one wait for a common key.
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
    // A buffer for one line of 4,096 bytes per connection would already exceed this.
    assert!(per_connection < 4096);

    drop(clients);
    until(&mut monitor, "S", |reply| reply.contains(" connections=1 "));
}

#[test]
fn releases_memory_of_200k_keys() {
    const BLOCKS: u64 = 200;
    const KEYS_PER_BLOCK: u64 = 1000;
    const MIB: u64 = 1 << 20;

    let node = Node::ephemeral(&[]);
    let mut client = node.connect();
    // Returns the memory in use while all keys are held.
    let mut fill_and_release = || {
        let mut releases = Vec::new();
        for block in 0..BLOCKS {
            let lines: String = (0..KEYS_PER_BLOCK)
                .map(|number| format!("A key-{block:04}-{number:010} 600 5\n"))
                .collect();
            client.send(lines.as_bytes());

            let mut release = String::new();
            for number in 0..KEYS_PER_BLOCK {
                let token = token(&client.read_line());
                release.push_str(&format!("R key-{block:04}-{number:010} {token}\n"));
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
    };

    let before = node.anonymous_rss();
    let full = fill_and_release();
    let after = node.anonymous_rss();
    println!(
        "{} bytes per key; RSS {before} before, {full} at peak, {after} after",
        (full - before) / (BLOCKS * KEYS_PER_BLOCK)
    );

    let again = fill_and_release();
    let after_second = node.anonymous_rss();
    println!("second round: {again} at peak, {after_second} after");

    // The allocator keeps a little after the first round, but that must not accumulate.
    assert!(after < before + 8 * MIB, "{after} after {before}");
    assert!(
        after_second < after + 2 * MIB,
        "{after_second} after {after}"
    );
}

#[test]
fn survives_descriptor_exhaustion() {
    let mut command = Command::new("sh");
    let binary = binary();
    let binary = binary.to_str().expect("UTF-8 path");
    command.args([
        "-c",
        "ulimit -n 40; exec \"$0\" serve --ephemeral --listen 127.0.0.1:0",
        binary,
    ]);
    let node = Node::spawn(command);
    let mut first = node.connect();
    first.acquire("A k 600 5");

    // Excess connections must neither affect the first one nor cause a busy loop.
    let mut others: Vec<RawClient> = (0..100).map(|_| node.connect()).collect();
    for _ in 0..100 {
        first.expect_no_reply();
    }
    let before = node.cpu_time();
    let started = Instant::now();
    std::thread::sleep(Duration::from_secs(1));
    let used = node.cpu_time() - before;
    let elapsed = started.elapsed();
    println!("{used:?} of CPU time in {elapsed:?}");
    // A busy loop would use most of a core.
    assert!(used < elapsed / 5, "{used:?} in {elapsed:?}");

    let reply = first.request("S");
    let accepted: usize = field(&reply, "connections").parse().expect("a number");
    println!("{accepted} connections with 40 descriptors");
    // The node needs some of the descriptors for itself.
    assert!((10..40).contains(&accepted), "{reply}");

    // The server accepts again once descriptors are free.
    others.clear();
    until(&mut first, "S", |reply| reply.contains(" connections=1 "));
    node.connect().expect_no_reply();
}
