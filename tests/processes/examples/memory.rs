//! Measures the peak resident memory of a cluster's nodes, as a multiple of `max_memory`.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example memory
//! ```
//!
//! For each mode and workload, a client with the longest name fills the budget and then retries
//! every request, which causes snapshots and compactions. A standby restarts with its old table and
//! catches up under load. Finally all nodes restart, and the client cancels everything. The command
//! fails if a bound in `docs/sizing.md` is exceeded.

use clap::{Parser, ValueEnum};
use fairlock_protocol::limits::{KEY_BYTES, NAME_BYTES, VALUE_BYTES};
use fairlock_test_support::{Cluster, RawClient, field};
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const NODES: usize = 3;
/// The node that is active in a new cluster.
const ACTIVE: usize = 0;
/// The number of requests in each write.
const BATCH: usize = 200;
/// One day, so that no lease expires during a run.
const LEASE_SECONDS: u64 = 86_400;
/// The number of digits that make each key unique.
const KEY_DIGITS: usize = 8;
const WAITERS_PER_KEY: usize = 1000;
const HOLDERS_PER_SHARED_KEY: usize = 2;
/// How often every request is retried before the first measurement. The number is arbitrary.
const RETRY_ROUNDS: u32 = 3;
/// A generous limit for transferring or recovering a full table.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

// These bounds are from `docs/sizing.md`.
/// The peak size of a node in priority mode, as a multiple of `max_memory`.
const MAX_PRIORITY_RATIO: f64 = 2.0;
/// The same in Raft mode.
const MAX_RAFT_RATIO: f64 = 3.0;
/// The size of a node after all requests are cancelled.
const MAX_IDLE_MIB: u64 = 64;
/// The time in which a node must shrink to that size.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Parser)]
struct Options {
    /// Cluster modes to measure
    #[arg(long, value_delimiter = ',', default_value = "priority,raft")]
    modes: Vec<String>,
    /// Workloads to measure
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "small,large,waiters,shared,observers"
    )]
    workloads: Vec<Workload>,
    /// `max_memory` in MiB
    #[arg(long, default_value_t = 256)]
    max_memory: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Workload {
    /// Locks with 8-byte keys
    Small,
    /// Locks with the largest keys and values
    Large,
    /// Waiters with short values, 1,000 for each key
    Waiters,
    /// Shared locks, two for each key
    Shared,
    /// Observers of the largest keys
    Observers,
}

impl Workload {
    fn key(self, number: usize) -> String {
        let id = match self {
            Self::Small | Self::Large | Self::Observers => number,
            Self::Waiters => number / WAITERS_PER_KEY,
            Self::Shared => number / HOLDERS_PER_SHARED_KEY,
        };
        let padding = match self {
            Self::Large | Self::Observers => "k".repeat(KEY_BYTES - KEY_DIGITS),
            Self::Small | Self::Waiters | Self::Shared => String::new(),
        };
        format!("{id:0KEY_DIGITS$}{padding}")
    }

    /// Returns a request without its tag. An acquire waits without a limit.
    fn request(self, number: usize) -> String {
        let key = self.key(number);
        match self {
            Self::Small => format!("A {key} {LEASE_SECONDS} 0"),
            Self::Large => format!(
                "A {key} {LEASE_SECONDS} 0 value={}",
                "v".repeat(VALUE_BYTES)
            ),
            Self::Waiters => format!("A {key} {LEASE_SECONDS} 0 value=v"),
            Self::Shared => format!("A {key} {LEASE_SECONDS} 0 mode=shared"),
            Self::Observers => format!("O {key} -"),
        }
    }

    /// Returns the cancellation of a request, without its tag.
    fn cancel(self, number: usize) -> String {
        format!("C {}", self.key(number))
    }
}

/// The highest peak size of any node, in bytes, at the end of each stage.
struct Peaks {
    serving: u64,
    /// After a standby has caught up.
    syncing: u64,
    /// After all nodes have restarted, and the requests are cancelled.
    recovery: u64,
}

/// One measurement of a workload.
struct Run {
    cluster: Cluster,
    client: RawClient,
    workload: Workload,
    /// The number of distinct requests that have been sent.
    count: usize,
    /// The attempt number in the requests' tags, which is 0 before the first retry.
    attempt: u32,
}

impl Run {
    fn start(mode: &str, workload: Workload, max_memory: u64) -> Self {
        // The timeouts allow for an overloaded machine.
        let arguments = format!(
            "--cluster-mode {mode} --max-memory {max_memory} --failure-timeout 4 --idle-timeout 600"
        );
        let cluster = Cluster::start_with(NODES, &Vec::from_iter(arguments.split(' ')));
        Self {
            client: connect(&cluster),
            cluster,
            workload,
            count: 0,
            attempt: 0,
        }
    }

    /// Sends a tagged line for each number.
    fn send_batch(&mut self, numbers: Range<usize>, line: fn(Workload, usize) -> String) {
        let attempt = match self.attempt {
            0 => String::new(),
            attempt => format!(".{attempt}"),
        };
        let tagged_line = |number: usize| {
            let request = line(self.workload, number);
            let tag = number + 1;
            format!("{request} #{tag}{attempt}\n")
        };

        // Waiters and observers get no reply, so another request marks the end of the batch.
        let lines = numbers.map(tagged_line).collect::<String>() + "I end\n";
        self.client.send(lines.as_bytes());
    }

    /// Reads the replies to a batch, and returns the number of requests that exceeded the budget.
    /// Panics on any other error or on a redirect.
    fn read_replies(&mut self) -> usize {
        let mut rejected = 0;
        loop {
            let reply = self.client.read_line();
            if reply.starts_with("I end ") {
                return rejected;
            }

            if reply.contains("max_memory reached") {
                rejected += 1;
            } else {
                assert!(!reply.starts_with(['E', 'M']), "{reply}");
            }
        }
    }

    /// Sends new requests until the server rejects one.
    fn fill(&mut self) {
        let mut rejected = 0;
        while rejected == 0 {
            self.send_batch(self.count..self.count + BATCH, Workload::request);
            self.count += BATCH;
            rejected = self.read_replies();
        }
    }

    /// Sends `line` for every request, as its next attempt.
    fn send_all(&mut self, line: fn(Workload, usize) -> String) {
        self.attempt += 1;
        for first in (0..self.count).step_by(BATCH) {
            self.send_batch(first..first + BATCH, line);
            // The budget is full, so rejections are expected.
            self.read_replies();
        }
    }

    /// Like [`Cluster::until_synced`] for [`ACTIVE`], but allows more time for the large table.
    fn until_synced(&self) {
        let start = Instant::now();
        loop {
            let status = self.cluster.status(ACTIVE);
            // Each standby is listed as `host:port`.
            let standbys = field(&status, "standbys").matches(':').count();
            if field(&status, "role") == "active" && standbys == NODES - 1 {
                return;
            }
            assert!(start.elapsed() < SYNC_TIMEOUT, "{status}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the highest peak size of any node.
    fn peak(&self) -> u64 {
        let peaks = (0..NODES).map(|index| self.cluster.node(index).peak_rss());
        peaks.max().unwrap_or(0)
    }

    /// Runs the workload, and ends with all of its requests cancelled.
    fn measure_peaks(&mut self) -> Peaks {
        // Fill the budget. The retries then cause snapshots and compactions.
        self.fill();
        for _ in 0..RETRY_ROUNDS {
            self.send_all(Workload::request);
        }
        let serving = self.peak();

        // A standby misses one round of retries, and catches up during the next.
        let standby = NODES - 1;
        self.cluster.kill(standby);
        self.send_all(Workload::request);
        self.cluster.start_node(standby);
        self.send_all(Workload::request);
        self.until_synced();
        let syncing = self.peak();

        // All nodes recover from their disks.
        for index in 0..NODES {
            self.cluster.kill(index);
        }
        for index in 0..NODES {
            self.cluster.start_node(index);
        }
        self.until_synced();
        self.client = connect(&self.cluster);
        self.send_all(Workload::cancel);
        let recovery = self.peak();

        Peaks {
            serving,
            syncing,
            recovery,
        }
    }

    /// Returns the size of the largest node, once it is within the bound or the time is up.
    fn measure_idle(&self) -> u64 {
        let start = Instant::now();
        loop {
            let sizes = (0..NODES).map(|index| self.cluster.node(index).rss());
            let size = sizes.max().unwrap_or(0);
            if size <= MAX_IDLE_MIB * MIB || start.elapsed() > IDLE_TIMEOUT {
                return size;
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

/// Connects to the active node with the longest client name. Each `%20` is one byte of the name.
fn connect(cluster: &Cluster) -> RawClient {
    let mut client = RawClient::connect(cluster.address(ACTIVE));
    // The ID, of 32 hexadecimal digits, is fixed so that a new connection can cancel old requests.
    let id = "a".repeat(32);
    let name = "%20".repeat(NAME_BYTES);
    client.request(&format!("H 1 id={id} name={name}"));
    client
}

fn main() -> ExitCode {
    let options = Options::parse();
    let max_memory = options.max_memory * MIB;
    let mut result = ExitCode::SUCCESS;

    println!("mode      workload   requests  serving  syncing  recovery  idle (MiB)");
    for mode in &options.modes {
        let bound = if mode == "raft" {
            MAX_RAFT_RATIO
        } else {
            MAX_PRIORITY_RATIO
        };
        for &workload in &options.workloads {
            let mut run = Run::start(mode, workload, max_memory);
            let peaks = run.measure_peaks();
            let idle = run.measure_idle();

            let ratio = |bytes: u64| bytes as f64 / max_memory as f64;
            let serving = ratio(peaks.serving);
            let syncing = ratio(peaks.syncing);
            let recovery = ratio(peaks.recovery);
            println!(
                "{mode:<9} {:<10} {:>8} {serving:>8.2} {syncing:>8.2} {recovery:>9.2} {:>11}",
                format!("{workload:?}").to_lowercase(),
                run.count,
                idle / MIB,
            );

            let peak_too_large = serving.max(syncing).max(recovery) > bound;
            let idle_too_large = idle > MAX_IDLE_MIB * MIB;
            if peak_too_large || idle_too_large {
                result = ExitCode::FAILURE;
            }
        }
    }

    result
}
