//! Measures how long clients receive no grants when the active node is killed, shut down or paused.
//! The three nodes run locally with default settings.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example downtime -- --json
//! ```
//!
//! `--rounds N` sets how often each fault is injected, and `--raft` selects Raft mode.

use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_processes::history::{Timestamp, now};
use fairlock_test_support::{Cluster, RawClient};
use serde::Serialize;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

const CLIENTS: usize = 8;
/// How long the clients keep running after a fault.
const OBSERVATION_TIME: Duration = Duration::from_millis(2500);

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
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |name: &str, default: usize| {
        let index = arguments.iter().position(|argument| argument == name);
        index.map_or(default, |index| {
            let number = arguments.get(index + 1).and_then(|text| text.parse().ok());
            number.unwrap_or_else(|| panic!("{name} takes a number"))
        })
    };
    let rounds = number("--rounds", 20);

    let results = Results {
        rounds,
        kill: downtime(rounds, Cluster::kill),
        stop: downtime(rounds, |cluster, index| {
            cluster.stop(index);
        }),
        pause: downtime(rounds, |cluster, index| cluster.node(index).pause()),
        pause_waiter: percentiles((0..rounds).map(|_| waiter_downtime()).collect()),
        load_average: std::fs::read_to_string("/proc/loadavg").unwrap_or_default(),
    };

    if arguments.iter().any(|argument| argument == "--json") {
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

    line(
        "SIGSTOP: waiter on the paused node",
        &results.pause_waiter,
        0,
    );
    print!("load average {}", results.load_average);
}

/// Clients that acquire and release private keys, and record the time of each grant.
struct Clients {
    stop: Arc<AtomicBool>,
    errors: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<Vec<Timestamp>>>,
}

impl Clients {
    fn start(servers: &[String]) -> Clients {
        let stop: Arc<AtomicBool> = Arc::default();
        let errors: Arc<AtomicUsize> = Arc::default();
        let threads = (0..CLIENTS).map(|number| {
            // Give each client a different first server.
            let mut servers = servers.to_vec();
            let shift = number % servers.len();
            servers.rotate_left(shift);
            let stop = stop.clone();
            let errors = errors.clone();

            std::thread::spawn(move || {
                let client = Client::new(servers).expect("valid addresses");
                let mut granted = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    match client.acquire(format!("key-{number}")).block() {
                        Ok(lock) => {
                            granted.push(now());
                            if lock.release().block().is_err() {
                                errors.fetch_add(1, Ordering::Relaxed);
                            }
                        }
                        Err(_) => {
                            errors.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    std::thread::sleep(Duration::from_micros(500));
                }
                granted
            })
        });

        Clients {
            threads: threads.collect(),
            stop,
            errors,
        }
    }

    /// Stops the clients. Returns the times of each client's grants, and the number of errors.
    fn finish(self) -> (Vec<Vec<Timestamp>>, usize) {
        self.stop.store(true, Ordering::Relaxed);
        let threads = self.threads.into_iter();
        let granted = threads.map(|thread| thread.join().expect("client thread"));
        (granted.collect(), self.errors.load(Ordering::Relaxed))
    }
}

/// Injects `fault` into the active node of a new cluster, `rounds` times.
fn downtime(rounds: usize, fault: impl Fn(&mut Cluster, usize)) -> Downtime {
    let mut per_client = Vec::new();
    let mut overall = Vec::new();
    let mut errors = 0;

    for _ in 0..rounds {
        let mut cluster = start_cluster();
        let clients = Clients::start(&cluster.servers());
        std::thread::sleep(Duration::from_millis(300));

        let from = now();
        fault(&mut cluster, 0);
        std::thread::sleep(OBSERVATION_TIME);

        let (granted, failed) = clients.finish();
        errors += failed;
        per_client.extend(granted.iter().map(|times| longest_gap(times, from)));
        let mut together = granted.concat();
        together.sort_unstable();
        overall.push(longest_gap(&together, from));
    }

    Downtime {
        per_client: percentiles(per_client),
        overall: percentiles(overall),
        errors,
    }
}

/// Returns the longest gap in milliseconds, starting with the last grant before `from`.
fn longest_gap(times: &[Timestamp], from: Timestamp) -> f64 {
    let last = times.partition_point(|at| *at < from).saturating_sub(1);
    let gaps = times[last..].windows(2).map(|pair| pair[1] - pair[0]);
    // A client without further grants was stalled for the whole observation.
    gaps.max().unwrap_or(OBSERVATION_TIME.as_nanos() as u64) as f64 / 1e6
}

/// Returns the milliseconds from pausing the active node until its waiter is granted.
fn waiter_downtime() -> f64 {
    let cluster = start_cluster();
    let holder = Client::new(cluster.servers()).expect("valid addresses");
    let waiter = Client::new(cluster.servers()).expect("valid addresses");
    let lock = holder.acquire("k").block().expect("server is reachable");

    let granted_at: Arc<Mutex<Option<Timestamp>>> = Arc::default();
    let (send, receive) = std::sync::mpsc::channel();
    let shared = granted_at.clone();
    waiter.acquire("k").submit(move |result| {
        *shared.lock().expect("mutex is not poisoned") = Some(now());
        let _ = send.send(result);
    });

    let mut monitor = RawClient::connect(cluster.address(0));
    fairlock_test_support::until_waiting(&mut monitor, "k", 1);
    // Let the waiter replicate.
    std::thread::sleep(Duration::from_millis(100));

    let from = now();
    cluster.node(0).pause();
    lock.release().block().expect("release after failover");
    let waited = receive.recv().expect("the callback is called");
    drop(waited.expect("grant after failover"));

    let granted_at = granted_at.lock().expect("mutex is not poisoned");
    (granted_at.expect("grant time") - from) as f64 / 1e6
}

fn percentiles(mut times: Vec<f64>) -> Percentiles {
    times.sort_by(f64::total_cmp);
    let at = |quantile: f64| times[((times.len() - 1) as f64 * quantile).round() as usize];
    Percentiles {
        count: times.len(),
        p50: at(0.5),
        p99: at(0.99),
        max: at(1.0),
    }
}

fn start_cluster() -> Cluster {
    let is_raft = std::env::args().any(|argument| argument == "--raft");
    Cluster::start_with(3, is_raft.then_some("--cluster-mode=raft").as_slice())
}
