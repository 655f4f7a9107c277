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
//! fails if a bound in "Sizing" in `docs/operations.md` is exceeded.

use clap::{Parser, ValueEnum};
use fairlock_protocol::limits::{KEY_BYTES, NAME_BYTES, VALUE_BYTES};
use fairlock_test_support::{Cluster, RawClient, field};
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
const NODES: usize = 3;
/// The number of requests in each write.
const BATCH: usize = 200;
/// The bound for a node's size after all requests are cancelled.
const MAX_IDLE_MIB: u64 = 64;
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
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
        match self {
            Self::Small => format!("{number:08}"),
            Self::Large | Self::Observers => format!("{number:08}{}", "k".repeat(KEY_BYTES - 8)),
            Self::Waiters => format!("{:08}", number / 1000),
            Self::Shared => format!("{:08}", number / 2),
        }
    }

    /// Returns a request without its tag.
    fn request(self, number: usize) -> String {
        let key = self.key(number);
        match self {
            Self::Small => format!("A {key} 86400 0"),
            Self::Large => format!("A {key} 86400 0 value={}", "v".repeat(VALUE_BYTES)),
            Self::Waiters => format!("A {key} 86400 0 value=v"),
            Self::Shared => format!("A {key} 86400 0 mode=shared"),
            Self::Observers => format!("O {key} -"),
        }
    }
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

    /// Sends a line for each number, and returns whether any was rejected with `busy`.
    fn send(&mut self, numbers: Range<usize>, line: fn(Workload, usize) -> String) -> bool {
        let attempt = match self.attempt {
            0 => String::new(),
            attempt => format!(".{attempt}"),
        };
        let line = |number| format!("{} #{}{attempt}\n", line(self.workload, number), number + 1);

        // Waiters and observers get no reply, so another request marks the end of the batch.
        let lines = numbers.map(line).collect::<String>() + "I end\n";
        self.client.send(lines.as_bytes());

        let mut busy = false;
        loop {
            match self.client.read_line() {
                reply if reply.starts_with("I end ") => return busy,
                reply if reply.contains("max_memory reached") => busy = true,
                reply => assert!(!reply.starts_with(['E', 'M']), "{reply}"),
            }
        }
    }

    /// Sends new requests until the server rejects one.
    fn fill(&mut self) {
        while !self.send(self.count..self.count + BATCH, Workload::request) {
            self.count += BATCH;
        }
        self.count += BATCH;
    }

    /// Sends `line` for every request again, `rounds` times.
    fn repeat(&mut self, rounds: u32, line: fn(Workload, usize) -> String) {
        for _ in 0..rounds {
            self.attempt += 1;
            for first in (0..self.count).step_by(BATCH) {
                self.send(first..first + BATCH, line);
            }
        }
    }

    /// Allows more time than the tests do, because the table is large.
    fn until_synced(&self) {
        let start = Instant::now();
        loop {
            let status = self.cluster.status(0);
            let standbys = field(&status, "standbys").matches(':').count();
            if field(&status, "role") == "active" && standbys == NODES - 1 {
                return;
            }
            assert!(start.elapsed() < SYNC_TIMEOUT, "{status}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns the highest peak size of any node.
    fn peak(&self) -> u64 {
        let peaks = (0..NODES).map(|index| self.cluster.node(index).peak_rss());
        peaks.max().unwrap_or(0)
    }

    /// Returns the peak sizes while serving, while a standby catches up, and during recovery.
    fn measure_peaks(&mut self) -> [u64; 3] {
        self.fill();
        self.repeat(3, Workload::request);
        let serving = self.peak();

        self.cluster.kill(NODES - 1);
        self.repeat(1, Workload::request);
        self.cluster.start_node(NODES - 1);
        self.repeat(1, Workload::request);
        self.until_synced();
        let syncing = self.peak();

        (0..NODES).for_each(|index| self.cluster.kill(index));
        (0..NODES).for_each(|index| self.cluster.start_node(index));
        self.until_synced();
        self.client = connect(&self.cluster);
        self.repeat(1, |workload, number| format!("C {}", workload.key(number)));
        [serving, syncing, self.peak()]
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
    let mut client = RawClient::connect(cluster.address(0));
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
        let bound = if mode == "raft" { 3.0 } else { 2.0 };
        for &workload in &options.workloads {
            let mut run = Run::start(mode, workload, max_memory);
            let ratios = run
                .measure_peaks()
                .map(|peak| peak as f64 / max_memory as f64);
            let [serving, syncing, recovery] = ratios;
            let idle = run.measure_idle();

            println!(
                "{mode:<9} {:<10} {:>8} {serving:>8.2} {syncing:>8.2} {recovery:>9.2} {:>11}",
                format!("{workload:?}").to_lowercase(),
                run.count,
                idle / MIB,
            );

            if ratios.iter().any(|&ratio| ratio > bound) || idle > MAX_IDLE_MIB * MIB {
                result = ExitCode::FAILURE;
            }
        }
    }

    result
}
