//! Runs a cluster and its clients under random faults, and checks the clients' history.
//!
//! `tests/processes/chaos` starts this program as the first process of a PID namespace, with a
//! private network and temporary directory. Exiting therefore stops every node and client, and
//! keeps their files. See `tests/processes/README.md`.

mod calls;
mod clients;
mod guest;
mod nemesis;
mod round;
mod workload;

use clap::{Parser, ValueEnum};
use fairlock_processes::history::{Attempt, Effect, Report, check};
use nemesis::{Fault, Nemesis};
use std::collections::BTreeMap;
use std::process::exit;
use std::time::{Duration, Instant};

/// How long a run may exceed its duration before it counts as hung. This is a margin for the
/// startup, the last round and the final checks.
const OVERRUN: Duration = Duration::from_secs(240);
/// Rust's usual exit code for a panic.
const PANIC_EXIT_CODE: i32 = 101;

/// Run a cluster under random faults and check the history of its clients
#[derive(Parser)]
struct Options {
    /// Cluster mode
    #[arg(long, default_value = "priority")]
    mode: ClusterMode,
    /// Number of nodes, at least 3 in Raft mode
    // The range is that of the cluster sizes in `docs/priority-mode.md`.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=16))]
    nodes: u8,
    /// Seed of the faults and workloads
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How long to inject faults, such as 90, 90s or 30m
    #[arg(long, default_value = "60", value_parser = parse_duration)]
    duration: Duration,
    /// Allow no overlapping hold, token regression or lost lock, and record calls for the check of
    /// linearizability (implied by Raft mode)
    #[arg(long)]
    strict: bool,
    /// Inject only these faults, separated by commas
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Before the random faults, inject each of these on its own at the active node
    #[arg(long, value_delimiter = ',', value_name = "FAULTS")]
    first: Vec<Fault>,
    /// Add a client in another language, given the command of its conformance driver with one
    /// argument on each line
    #[arg(long = "guest", value_name = "NAME=COMMAND", value_parser = parse_guest)]
    guests: Vec<(String, String)>,
    /// Run as the client with this index
    #[arg(long, hide = true)]
    client: Option<u64>,
}

impl Options {
    fn is_strict(&self) -> bool {
        self.strict || self.mode == ClusterMode::Raft
    }

    /// Panics if the options do not suit the cluster mode.
    fn validate(&self) {
        match self.mode {
            ClusterMode::Priority => {
                for fault in &self.first {
                    assert!(!fault.needs_raft(), "{fault:?} needs Raft mode");
                }
            }
            ClusterMode::Raft => assert!(self.nodes >= 3, "Raft mode needs at least 3 nodes"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ClusterMode {
    Priority,
    Raft,
}

fn parse_duration(text: &str) -> Result<Duration, std::num::ParseIntError> {
    let (number, unit) = match text.strip_suffix('m') {
        Some(minutes) => (minutes, 60),
        None => (text.strip_suffix('s').unwrap_or(text), 1),
    };
    Ok(Duration::from_secs(unit) * number.parse::<u32>()?)
}

fn parse_guest(text: &str) -> Result<(String, String), &'static str> {
    let (name, command) = text.split_once('=').ok_or("expected NAME=COMMAND")?;
    Ok((name.to_owned(), command.to_owned()))
}

fn main() {
    let options = Options::parse();

    // A panic in any thread ends the run.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        exit(PANIC_EXIT_CODE);
    }));

    if let Some(index) = options.client {
        workload::run(index, &options);
        return;
    }

    options.validate();
    assert_eq!(
        std::process::id(),
        1,
        "use tests/processes/chaos to run this program"
    );

    std::thread::spawn(move || {
        std::thread::sleep(options.duration + OVERRUN);
        panic!("the run did not finish in time");
    });

    let mut nemesis = Nemesis::start(&options);
    let result = nemesis.run(&options.first, Instant::now() + options.duration);

    let mut windows = nemesis.windows();
    if options.is_strict() {
        // Faults may interrupt the service, but they excuse no other anomaly.
        windows.retain(|window| window.effect == Effect::Outage);
    }

    let json = serde_json::to_vec_pretty(&windows).expect("encode the windows");
    std::fs::write(std::env::temp_dir().join("windows.json"), json).expect("write the windows");

    println!(
        "faults: {:?}; machine stalls: {}",
        nemesis.injected(),
        nemesis.stalls().len()
    );
    println!("relayed connections: {}", nemesis.relays());

    let history = nemesis.history();
    let mut report = check(&history, &windows);
    if let Err(error) = result {
        report.violations.insert(0, error);
    }

    print_report(&report, &history);
    exit(if report.violations.is_empty() { 0 } else { 1 });
}

/// Prints the first violations of each rule, and the totals.
fn print_report(report: &Report, history: &[Attempt]) {
    /// One fault can cause very many violations of the same rule.
    const MAX_SHOWN_PER_RULE: usize = 3;
    const OVERLAP_RULE: &str = "overlapping holders";

    // Each violation has the form "rule: details".
    let mut violations: BTreeMap<&str, usize> = BTreeMap::new();
    for violation in &report.violations {
        let rule = violation.split(':').next().unwrap_or_default();
        let count = violations.entry(rule).or_default();
        *count += 1;
        if *count <= MAX_SHOWN_PER_RULE {
            println!("{violation}");
        }
    }

    let increments = history.iter().filter(|attempt| attempt.wrote.is_some());
    let allowed = report.tolerated.get(OVERLAP_RULE).unwrap_or(&0);
    let forbidden = violations.get(OVERLAP_RULE).unwrap_or(&0);
    println!("{report}");
    println!("fenced increments: {}", increments.count());
    println!("overlaps: {allowed} allowed, {forbidden} forbidden");
    println!("violations: {violations:?}");
}
