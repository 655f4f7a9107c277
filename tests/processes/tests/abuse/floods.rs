//! Floods of connections and requests. None may delay a bystander, or leak memory or connections.

use crate::{MAX_P99, MIB, assert_memory_released};
use fairlock_processes::bystander::Bystander;
use fairlock_protocol::limits::NAME_BYTES;
use fairlock_test_support::{Node, RawClient, until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Repeats `action` on two threads for three seconds, and checks latency and memory. Each call of
/// `action` receives a unique number.
fn flood(label: &str, node: &Node, action: impl Fn(usize) + Sync) {
    // Warm up, to exclude one-time allocations.
    action(usize::MAX);
    let before = node.rss();
    let bystander = Bystander::start(node);

    let stop = Instant::now() + Duration::from_secs(3);
    let mut peak = before;
    let count: usize = std::thread::scope(|scope| {
        let flooding: Vec<_> = (0..2)
            .map(|thread| {
                let action = &action;
                scope.spawn(move || {
                    let mut count = 0;
                    while Instant::now() < stop {
                        action(2 * count + thread);
                        count += 1;
                    }
                    count
                })
            })
            .collect();

        while Instant::now() < stop {
            peak = peak.max(node.rss());
            std::thread::sleep(Duration::from_millis(20));
        }

        let counts = flooding.into_iter().map(|thread| thread.join());
        counts.map(|count| count.expect("flooding thread")).sum()
    });
    println!("{label}: {count} times");

    let latencies = bystander.finish(label);
    assert!(latencies.p99 < MAX_P99, "{latencies:?}");
    assert!(peak < before + 32 * MIB, "{peak} after {before}");

    let mut monitor = node.connect();
    until(&mut monitor, "S", |reply| reply.contains(" connections=1 "));
    assert_memory_released(node, label, before, peak, 8 * MIB);
}

#[test]
fn connection_churn() {
    let node = Node::ephemeral(&[]);
    flood("connects", &node, |_| {
        drop(TcpStream::connect(node.address()).expect("connect"));
    });
}

#[test]
fn unique_client_ids() {
    let node = Node::ephemeral(&[]);
    flood("hellos", &node, |number| {
        let mut client = RawClient::connect(node.address());
        let name = "n".repeat(NAME_BYTES);
        let reply = client.request(&format!("H 1 id={number:032x} name={name}"));
        assert!(reply.starts_with("H 1 role=active "), "{reply}");
    });
}

#[test]
fn repeated_hellos() {
    const HELLOS: usize = 1000;

    let node = Node::ephemeral(&[]);
    flood("late hellos", &node, |number| {
        let mut client = RawClient::connect(node.address());
        let hello = format!("H 1 id={number:032x}\n");
        client.send(hello.repeat(HELLOS).as_bytes());

        // Only the first hello of a connection is valid.
        assert!(client.read_line().starts_with("H 1 "));
        for _ in 1..HELLOS {
            assert!(client.read_line().starts_with("E H - syntax "));
        }
    });
}

#[test]
fn random_bytes() {
    let node = Node::ephemeral(&[]);
    flood("garbage", &node, |number| {
        // 64 KiB from a xorshift generator, whose seed must not be zero.
        let mut state = number as u64 | 1;
        let bytes: Vec<u8> = (0..64 << 10)
            .map(|_| {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                (state >> 32) as u8
            })
            .collect();

        let socket = TcpStream::connect(node.address()).expect("connect");
        let mut reader = socket.try_clone().expect("clone socket");
        let reading = std::thread::spawn(move || {
            let mut rest = Vec::new();
            // An overlong line can cause a connection reset.
            let _ = reader.read_to_end(&mut rest);
        });

        // A valid first line keeps the connection open.
        let _ = (&socket).write_all(b"P\n");
        let _ = (&socket).write_all(&bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        reading.join().expect("reader thread");
    });
}

/// Each hello asks for a higher term. The node starts at most one per second, so it keeps serving.
#[test]
fn increasing_seen_terms() {
    let node = Node::ephemeral(&[]);
    // The upper 32 bits of a token are its term.
    let term = node.connect().acquire("A k 1 5") >> 32;
    let next_term = AtomicU64::new(term + 1);

    flood("higher terms", &node, |_| {
        let mut client = RawClient::connect(node.address());
        let seen = next_term.fetch_add(1, Ordering::Relaxed) << 32 | 1;
        let reply = client.request(&format!("H 1 seen={seen}"));
        assert!(reply.starts_with("H 1 "), "{reply}");
    });
}
