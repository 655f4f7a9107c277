//! Abusive clients. Most tests measure the server's memory and a bystander's latency, and check
//! that the memory is released afterwards.
//!
//! The bounds on memory and latency are not limits of the server. They are margins that suit
//! loaded machines and debug builds, and the actual values are printed.

mod floods;
mod logs;
mod queues;
mod readers;
mod tenants;
mod writers;

use fairlock_processes::bystander::Bystander;
use fairlock_test_support::{Node, RawClient, TIMEOUT, allow_open_files, field};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The limit for a bystander's 99th percentile latency. A single stall does not exceed it, because
/// the percentile ignores the slowest sample.
const MAX_P99: Duration = Duration::from_millis(250);

/// How long a continuous flood lasts. The value is arbitrary.
const FLOOD_DURATION: Duration = Duration::from_secs(3);

/// The pause between two samples of a node's memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks the resident set size (RSS) of a node, in bytes.
struct Memory<'a> {
    node: &'a Node,
    baseline: u64,
    peak: u64,
}

impl<'a> Memory<'a> {
    /// Takes the current RSS as the baseline.
    fn baseline(node: &'a Node) -> Memory<'a> {
        let baseline = node.rss();
        Memory {
            node,
            baseline,
            peak: baseline,
        }
    }

    /// Updates the peak.
    fn sample(&mut self) {
        self.peak = self.peak.max(self.node.rss());
    }

    /// Updates the peak periodically until `deadline`.
    fn sample_until(&mut self, deadline: Instant) {
        while Instant::now() < deadline {
            self.sample();
            std::thread::sleep(SAMPLE_INTERVAL);
        }
    }

    /// Returns how far the highest sample exceeds the baseline.
    fn growth(&self) -> u64 {
        self.peak - self.baseline
    }

    #[track_caller]
    fn assert_growth_below(&self, limit: u64) {
        let growth = self.growth();
        assert!(growth < limit, "grew by {growth} bytes, limit {limit}");
    }

    /// Asserts that the RSS returns to within `slack` of the baseline. The allocator may keep some
    /// freed memory, so the slack cannot be zero.
    #[track_caller]
    fn assert_released(&self, label: &str, slack: u64) {
        let limit = self.baseline + slack;
        let started = Instant::now();
        let mut after = self.node.rss();
        while after > limit && started.elapsed() < TIMEOUT {
            std::thread::sleep(SAMPLE_INTERVAL);
            after = self.node.rss();
        }

        let mib = |bytes: u64| bytes as f64 / MIB as f64;
        println!(
            "{label}: {:.1} MiB before, {:.1} at peak, {:.1} after",
            mib(self.baseline),
            mib(self.peak),
            mib(after)
        );
        assert!(after <= limit, "{label}: {after} bytes, limit {limit}");
    }
}

/// Stops a bystander, and asserts that its latency was below [`MAX_P99`].
#[track_caller]
fn assert_not_delayed(bystander: Bystander, label: &str) {
    let latencies = bystander.finish(label);
    assert!(latencies.p99 < MAX_P99, "{label}: {latencies:?}");
}

/// Connects with the smallest possible receive buffer. Also raises the limit on open files,
/// because most callers open very many sockets.
fn connect_small_buffer(node: &Node) -> TcpStream {
    /// Exceeds the 3,000 sockets of the largest test.
    const OPEN_FILES: u64 = 4096;
    allow_open_files(OPEN_FILES);

    let socket = TcpStream::connect(node.address()).expect("connect");
    // The kernel rounds the size up to its minimum.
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
    field(&reply, name).parse().expect("a number")
}

/// Waits until a numeric field of the status line satisfies `wanted`.
#[track_caller]
fn until_status(client: &mut RawClient, name: &str, wanted: impl Fn(u64) -> bool) {
    /// Only ends a hung test. It exceeds [`TIMEOUT`], because the node may first have to execute
    /// 100,000 requests.
    const LIMIT: Duration = Duration::from_secs(120);

    // Each round trip paces the loop.
    let started = Instant::now();
    loop {
        let value = status(client, name);
        if wanted(value) {
            return;
        }
        assert!(started.elapsed() < LIMIT, "timed out with {name}={value}");
    }
}
