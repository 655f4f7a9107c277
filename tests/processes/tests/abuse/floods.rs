//! Floods of connections and requests. None may delay a bystander, or leak memory or connections.

use crate::{FLOOD_DURATION, MIB, Memory, assert_not_delayed};
use fairlock_processes::bystander::Bystander;
use fairlock_protocol::limits::NAME_BYTES;
use fairlock_test_support::{Node, RawClient, until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The number of flooding threads.
const THREADS: usize = 2;

/// How much the node's memory may grow during a flood, and how much of that may remain.
const MAX_GROWTH: u64 = 32 * MIB;
const MAX_RETAINED: u64 = 8 * MIB;

/// Repeats `action` on several threads, and checks latency, memory and connections. Each call of
/// `action` receives a unique number.
fn flood(label: &str, node: &Node, action: impl Fn(usize) + Sync) {
    // Warm up, to exclude one-time allocations. The flood never reaches this number.
    action(usize::MAX);
    let mut memory = Memory::baseline(node);
    let bystander = Bystander::start(node);

    let stop = Instant::now() + FLOOD_DURATION;
    let repeat_action = |thread: usize| {
        let mut count = 0;
        while Instant::now() < stop {
            action(THREADS * count + thread);
            count += 1;
        }
        println!("{label}: {count} times on thread {thread}");
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || repeat_action(thread));
        }
        memory.sample_until(stop);
    });

    assert_not_delayed(bystander, label);
    memory.assert_growth_below(MAX_GROWTH);

    // Only the monitor stays connected.
    let mut monitor = node.connect();
    until(&mut monitor, "S", |reply| reply.contains(" connections=1 "));
    memory.assert_released(label, MAX_RETAINED);
}

#[test]
fn connection_churn_does_not_delay_others() {
    let node = Node::ephemeral(&[]);
    flood("connects", &node, |_| {
        drop(TcpStream::connect(node.address()).expect("connect"));
    });
}

/// Each client has a new ID and a long name. The memory check only detects a gross leak of those,
/// because a slow build serves few clients during the flood.
#[test]
fn unique_client_ids_do_not_delay_others() {
    let node = Node::ephemeral(&[]);
    flood("hellos", &node, |number| {
        let mut client = RawClient::connect(node.address());
        let name = "n".repeat(NAME_BYTES);
        let reply = client.request(&format!("H 1 id={number:032x} name={name}"));
        assert!(reply.starts_with("H 1 role=active "), "{reply}");
    });
}

#[test]
fn repeated_hellos_are_rejected_and_do_not_delay_others() {
    /// The number of hellos that each connection pipelines.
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

/// Returns 64 KiB from Marsaglia's xorshift64 generator.
fn garbage(seed: u64) -> Vec<u8> {
    const BYTES: usize = 64 << 10;

    // The state must not be zero.
    let mut state = seed | 1;
    let mut bytes = Vec::with_capacity(BYTES);
    for _ in 0..BYTES {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.push((state >> 32) as u8);
    }
    bytes
}

#[test]
fn random_bytes_do_not_delay_others() {
    let node = Node::ephemeral(&[]);
    flood("garbage", &node, |number| {
        let bytes = garbage(number as u64);

        // Another thread discards the replies, so that they cannot block the write.
        let socket = TcpStream::connect(node.address()).expect("connect");
        let mut reader = socket.try_clone().expect("clone socket");
        let reading = std::thread::spawn(move || {
            let mut rest = Vec::new();
            // An overlong line can cause a connection reset.
            let _ = reader.read_to_end(&mut rest);
        });

        // A valid first line keeps the connection open, but the garbage may still close it.
        let _ = (&socket).write_all(b"P\n");
        let _ = (&socket).write_all(&bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        reading.join().expect("reader thread");
    });
}

/// Each hello asks for a higher term. The node starts at most one per second, so it keeps serving.
#[test]
fn increasing_seen_terms_do_not_delay_others() {
    /// The upper 32 bits of a token are its term.
    const TERM_SHIFT: u32 = 32;

    let node = Node::ephemeral(&[]);
    let term = node.connect().acquire("A k 1 5") >> TERM_SHIFT;
    let next_term = AtomicU64::new(term + 1);

    flood("higher terms", &node, |_| {
        let mut client = RawClient::connect(node.address());
        let term = next_term.fetch_add(1, Ordering::Relaxed);
        let seen = (term << TERM_SHIFT) | 1;
        let reply = client.request(&format!("H 1 seen={seen}"));
        assert!(reply.starts_with("H 1 "), "{reply}");
    });
}
