//! Measures the server's CPU time per acquire-release pair: on a single node, with two standbys,
//! and with a journal. The load is 4 connections with 64 requests in flight on each.
//!
//! Unlike throughput, CPU time is meaningful on a machine with few cores. The measured node is
//! pinned to one core, and everything else to another.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example cpu_cost -- --json
//! ```
//!
//! `--rounds N` sets the number of samples, and `--seconds S` the duration of each.

use fairlock_test_support::{Cluster, Node, TempDir, binary, clean_command, outcome, token};
use serde::Serialize;
use std::process::{Command, Stdio};

const MEASURED_CORE: &str = "1";
const OTHER_CORE: &str = "0";

#[derive(Serialize)]
struct Results {
    rounds: usize,
    single: Cost,
    with_two_standbys: Cost,
    standby: Cost,
    with_journal: Cost,
    /// Medians of the ratios within each round.
    replication: f64,
    journal: f64,
    /// The results are unreliable if this exceeds the number of cores.
    load_average: String,
}

/// Nanoseconds of CPU time per pair, for each round.
#[derive(Serialize, Default)]
struct Cost {
    user: Vec<f64>,
    system: Vec<f64>,
}

impl Cost {
    fn add(&mut self, (user, system): (f64, f64)) {
        self.user.push(user);
        self.system.push(system);
    }

    /// Returns the median user, system and total time.
    fn medians(&self) -> [f64; 3] {
        let sums = self.sums().collect();
        [self.user.clone(), self.system.clone(), sums].map(median)
    }

    fn sums(&self) -> impl Iterator<Item = f64> {
        let both = self.user.iter().zip(&self.system);
        both.map(|(user, system)| user + system)
    }

    /// Returns the median of the per-round ratios.
    fn ratio_to(&self, other: &Cost) -> f64 {
        let ratios = self
            .sums()
            .zip(other.sums())
            .map(|(own, other)| own / other);
        median(ratios.collect())
    }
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
    let results = measure(number("--rounds", 9), number("--seconds", 2));
    if arguments.iter().any(|argument| argument == "--json") {
        let text = serde_json::to_string_pretty(&results);
        println!("{}", text.expect("serialize results"));
    } else {
        print_results(&results);
    }
}

fn print_results(results: &Results) {
    let line = |label: &str, cost: &Cost, ratio: f64| {
        let [user, system, both] = cost.medians();
        println!(
            "{label:<30} {both:>5.0} ns per pair ({user:.0} user, {system:.0} system): {ratio:.2}"
        );
    };
    line("single node", &results.single, 1.0);
    line(
        "with two standbys",
        &results.with_two_standbys,
        results.replication,
    );
    line(
        "standby",
        &results.standby,
        results.standby.ratio_to(&results.single),
    );
    line(
        "single node with a journal",
        &results.with_journal,
        results.journal,
    );
    print!("load average {}", results.load_average);
}

fn measure(rounds: usize, seconds: usize) -> Results {
    let dir = TempDir::new("costs");
    let single = Node::ephemeral(&[]);
    let journaling = Node::with_data_dir(dir.path());
    // Measure replication without the cost of journaling.
    let cluster = Cluster::start_with(3, &["--journal=false"]);
    let (active, standby) = (cluster.node(0), cluster.node(1));
    for node in [&single, &journaling, active] {
        pin(node, MEASURED_CORE);
    }
    for index in 1..3 {
        pin(cluster.node(index), OTHER_CORE);
    }
    let mut results = Results {
        rounds,
        single: Cost::default(),
        with_two_standbys: Cost::default(),
        standby: Cost::default(),
        with_journal: Cost::default(),
        replication: 0.0,
        journal: 0.0,
        load_average: String::new(),
    };
    for _ in 0..rounds {
        results.single.add(sample(&single, &single, seconds).0);
        let (own, others) = sample(active, standby, seconds);
        results.with_two_standbys.add(own);
        results.standby.add(others);
        results
            .with_journal
            .add(sample(&journaling, &journaling, seconds).0);
    }
    // A standby that had dropped out would make replication look cheaper.
    cluster.until_synced(0);
    results.replication = results.with_two_standbys.ratio_to(&results.single);
    results.journal = results.with_journal.ratio_to(&results.single);
    results.load_average = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    results
}

/// Puts load on `node`, and returns the user and system time per pair of `node` and `other`.
fn sample(node: &Node, other: &Node, seconds: usize) -> ((f64, f64), (f64, f64)) {
    // Tokens are consecutive, so their difference counts the grants.
    let count = || token(&node.connect().request("A count 60 -"));
    let release = |token: u64| node.connect().request(&format!("R count {token}"));
    let (own_before, other_before) = (node.cpu_times(), other.cpu_times());
    let first = count();
    release(first);
    load(node, seconds);
    let last = count();
    release(last);
    let (own, others) = (node.cpu_times(), other.cpu_times());
    assert_eq!(first >> 32, last >> 32, "the term changed");
    let pairs = (last - first) as f64;
    let per_pair = |before: [std::time::Duration; 2], after: [std::time::Duration; 2]| {
        let [user, system] =
            [0, 1].map(|part| (after[part] - before[part]).as_nanos() as f64 / pairs);
        (user, system)
    };
    (per_pair(own_before, own), per_pair(other_before, others))
}

fn load(node: &Node, seconds: usize) {
    let mut command = clean_command("taskset", ["-c", OTHER_CORE]);
    command.arg(binary());
    command.args(["bench", "--workload", "pipelined", "--json"]);
    command.args(["--servers", &node.address().to_string()]);
    command.args(["--seconds", &seconds.to_string()]);
    let output = outcome(command);
    assert_eq!(output.code, 0, "{output:?}");
}

fn pin(node: &Node, core: &str) {
    let pinned = Command::new("taskset")
        .args([
            "-a",
            "-c",
            "-p",
            core,
            &node.pid().as_raw_nonzero().to_string(),
        ])
        .stdout(Stdio::null())
        .status();
    assert!(pinned.expect("run taskset").success());
}

fn median(mut results: Vec<f64>) -> f64 {
    results.sort_by(f64::total_cmp);
    results[results.len() / 2]
}
