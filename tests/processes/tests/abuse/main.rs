//! Abusive clients. Most tests measure the server's memory and a bystander's latency, and check
//! that the memory is released afterwards.
//!
//! The bounds on memory and latency are not limits of the server. They are loose enough for loaded
//! machines and debug builds, and the actual values are printed.

mod floods;
mod logs;
mod queues;
mod readers;
mod tenants;
mod writers;

use fairlock_test_support::{Node, RawClient, TIMEOUT, allow_open_files};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

/// The limit for a bystander's 99th percentile latency.
const MAX_P99: Duration = Duration::from_millis(250);

/// Waits until the node's RSS is within `slack` bytes of `before`.
fn assert_memory_released(node: &Node, label: &str, before: u64, peak: u64, slack: u64) {
    let started = Instant::now();
    let mut after = node.rss();
    while after > before + slack && started.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
        after = node.rss();
    }

    let mib = |bytes: u64| bytes as f64 / MIB as f64;
    println!(
        "{label}: {:.1} MiB before, {:.1} at peak, {:.1} after",
        mib(before),
        mib(peak),
        mib(after)
    );
    assert!(after <= before + slack, "{label}: {after} after {before}");
}

/// Connects with the smallest possible receive buffer.
fn connect_small_buffer(node: &Node) -> TcpStream {
    allow_open_files(4096);
    let socket = TcpStream::connect(node.address()).expect("connect");
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 1).expect("set socket option");
    socket
        .set_write_timeout(Some(TIMEOUT))
        .expect("set socket option");
    socket
        .set_read_timeout(Some(TIMEOUT))
        .expect("set socket option");
    socket
}

/// Returns a numeric field of the status line.
fn status(client: &mut RawClient, name: &str) -> u64 {
    let reply = client.request("S");
    let value = reply
        .split(' ')
        .find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    value
        .and_then(|value| value.parse().ok())
        .unwrap_or_else(|| panic!("{name} in {reply}"))
}
