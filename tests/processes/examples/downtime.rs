//! Measures how long clients receive no grants when the active node is killed, shut down or paused.
//! The three nodes run locally with default settings.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example downtime -- --json
//! ```

use clap::Parser;
use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_processes::history::{Timestamp, now};
use fairlock_test_support::{Cluster, RawClient};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const NODES: usize = 3;
/// The node that is active in a new cluster.
const ACTIVE: usize = 0;
const CLIENTS: usize = 8;

/// A client's pause between two locks. It limits the load, and adds to every gap.
const CLIENT_PAUSE: Duration = Duration::from_micros(500);
/// An empirical margin for the clients to connect and receive their first grants.
const WARM_UP_TIME: Duration = Duration::from_millis(300);
/// An empirical margin for a waiter to reach the standbys.
const REPLICATION_TIME: Duration = Duration::from_millis(100);
/// How long the clients keep running after a fault. The slowest failovers in `docs/performance.md`
/// take 1.5 s.
const OBSERVATION_TIME: Duration = Duration::from_millis(2500);

#[derive(Parser)]
struct Options {
    /// How often to inject each fault
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Run the cluster in Raft mode
    #[arg(long)]
    raft: bool,
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Results {
    rounds: usize,
    kill: Downtime,
    stop: Downtime,
    pause: Downtime,
    /// The delay for a waiter on the paused node whose key is released during the pause.
    pause_waiter: Percentiles,
    /// The results are unreliable if this exceeds the number of cores.
    load_average: String,
}

/// The impact of one kind of fault.
#[derive(Serialize)]
struct Downtime {
    /// The longest gap between grants to one client.
    per_client: Percentiles,
    /// The longest gap between grants to any client.
    overall: Percentiles,
    errors: usize,
}

/// A distribution of durations, in milliseconds.
#[derive(Serialize)]
struct Percentiles {
    count: usize,
    p50: f64,
    p99: f64,
    max: f64,
}

fn main() {
    let options = Options::parse();

    let results = Results {
        rounds: options.rounds,
        kill: downtime(&options, |cluster| cluster.kill(ACTIVE)),
        stop: downtime(&options, |cluster| {
            cluster.stop(ACTIVE);
        }),
        pause: downtime(&options, |cluster| cluster.node(ACTIVE).pause()),
        pause_waiter: percentiles(
            (0..options.rounds)
                .map(|_| waiter_downtime(&options))
                .collect(),
        ),
        load_average: std::fs::read_to_string("/proc/loadavg").unwrap_or_default(),
    };

    if options.json {
        let text = serde_json::to_string_pretty(&results);
        println!("{}", text.expect("serialize results"));
    } else {
        print_results(&results);
    }
}

fn print_results(results: &Results) {
    let line = |label: &str, percentiles: &Percentiles, errors: usize| {
        println!(
            "{label:<44} p50 {:>8.1}  p99 {:>8.1}  max {:>8.1} ms  ({} times, {errors} errors)",
            percentiles.p50, percentiles.p99, percentiles.max, percentiles.count
        );
    };

    for (label, downtime) in [
        ("kill -9", &results.kill),
        ("SIGTERM", &results.stop),
        ("SIGSTOP", &results.pause),
    ] {
        line(
            &format!("{label}: longest gap per client"),
            &downtime.per_client,
            downtime.errors,
        );
        line(
            &format!("{label}: longest gap overall"),
            &downtime.overall,
            downtime.errors,
        );
    }

    // `waiter_downtime` panics on any error, so it has none to report.
    line(
        "SIGSTOP: waiter on the paused node",
        &results.pause_waiter,
        0,
    );
    print!("load average {}", results.load_average);
}

/// The outcome of one client's calls.
#[derive(Default)]
struct ClientLog {
    grants: Vec<Timestamp>,
    errors: usize,
}

/// Acquires and releases `key` until `stop` is set.
fn run_client(servers: Vec<String>, key: &str, stop: &AtomicBool) -> ClientLog {
    let client = Client::new(servers).expect("valid addresses");
    let mut log = ClientLog::default();

    while !stop.load(Ordering::Relaxed) {
        match client.acquire(key).block() {
            Ok(lock) => {
                log.grants.push(now());
                let released = lock.release().block();
                if released.is_err() {
                    log.errors += 1;
                }
            }
            Err(_) => log.errors += 1,
        }
        std::thread::sleep(CLIENT_PAUSE);
    }
    log
}

/// Clients that each have their own thread and their own key.
struct Clients {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<ClientLog>>,
}

impl Clients {
    fn start(servers: &[String]) -> Clients {
        let stop: Arc<AtomicBool> = Arc::default();
        let mut threads = Vec::new();

        for number in 0..CLIENTS {
            // Spread the clients' first choice over the servers.
            let mut servers = servers.to_vec();
            servers.rotate_left(number % NODES);

            let key = format!("key-{number}");
            let stop = stop.clone();
            threads.push(std::thread::spawn(move || run_client(servers, &key, &stop)));
        }

        Clients { stop, threads }
    }

    /// Stops the clients, and returns their logs.
    fn finish(self) -> Vec<ClientLog> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads
            .into_iter()
            .map(|thread| thread.join().expect("client thread"))
            .collect()
    }
}

/// Injects `fault` into a new cluster in each round, and measures the gaps between grants.
fn downtime(options: &Options, fault: impl Fn(&mut Cluster)) -> Downtime {
    let mut per_client = Vec::new();
    let mut overall = Vec::new();
    let mut errors = 0;

    for _ in 0..options.rounds {
        let mut cluster = start_cluster(options);
        let clients = Clients::start(&cluster.servers());
        std::thread::sleep(WARM_UP_TIME);

        let fault_time = now();
        fault(&mut cluster);
        std::thread::sleep(OBSERVATION_TIME);

        let mut all_grants = Vec::new();
        for log in clients.finish() {
            errors += log.errors;
            per_client.push(longest_gap(&log.grants, fault_time));
            all_grants.extend(log.grants);
        }
        all_grants.sort_unstable();
        overall.push(longest_gap(&all_grants, fault_time));
    }

    Downtime {
        per_client: percentiles(per_client),
        overall: percentiles(overall),
        errors,
    }
}

/// Returns the longest gap between sorted `grants`, starting with the last one before `from`.
fn longest_gap(grants: &[Timestamp], from: Timestamp) -> Duration {
    let first = grants.partition_point(|at| *at < from).saturating_sub(1);
    let gaps = grants[first..].windows(2).map(|pair| pair[1] - pair[0]);
    let longest = Duration::from_nanos(gaps.max().unwrap_or(0));

    // If the grants never resume, the final gap lasts until the end of the observation.
    let until_last_grant = grants.last().map_or(0, |at| at.saturating_sub(from));
    let final_gap = OBSERVATION_TIME.saturating_sub(Duration::from_nanos(until_last_grant));
    longest.max(final_gap)
}

/// Returns the time from pausing the active node until its waiter is granted.
fn waiter_downtime(options: &Options) -> Duration {
    let cluster = start_cluster(options);
    let holder = Client::new(cluster.servers()).expect("valid addresses");
    let waiter = Client::new(cluster.servers()).expect("valid addresses");
    let lock = holder.acquire("k").block().expect("server is reachable");

    // The callback takes the time, because the holder's release may return after the grant.
    let (send, receive) = std::sync::mpsc::channel();
    waiter.acquire("k").submit(move |result| {
        let _ = send.send((now(), result));
    });

    let mut monitor = RawClient::connect(cluster.address(ACTIVE));
    fairlock_test_support::until_waiting(&mut monitor, "k", 1);
    std::thread::sleep(REPLICATION_TIME);

    let paused_at = now();
    cluster.node(ACTIVE).pause();
    lock.release().block().expect("release after failover");

    let (granted_at, result) = receive.recv().expect("the callback is called");
    drop(result.expect("grant after failover"));
    Duration::from_nanos(granted_at - paused_at)
}

fn percentiles(mut times: Vec<Duration>) -> Percentiles {
    times.sort_unstable();
    let at = |quantile: f64| {
        let index = ((times.len() - 1) as f64 * quantile).round() as usize;
        times[index].as_secs_f64() * 1000.0
    };

    Percentiles {
        count: times.len(),
        p50: at(0.5),
        p99: at(0.99),
        max: at(1.0),
    }
}

fn start_cluster(options: &Options) -> Cluster {
    let arguments: &[&str] = if options.raft {
        &["--cluster-mode=raft"]
    } else {
        &[]
    };
    Cluster::start_with(NODES, arguments)
}
