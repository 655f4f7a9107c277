//! Replays one seed with a trace, or searches a range of seeds.

use fairlock_simulation::{ClusterMode, print_trace, run_seed, run_seeds};
use std::num::NonZeroUsize;
use std::ops::{ControlFlow, Range};
use std::process::ExitCode;

const USAGE: &str = "\
usage: simulate [--raft] SEED                      replay one seed and print its trace
       simulate [--raft] FIRST..END [--threads N]  run many seeds (default: one thread per core)";
const PROGRESS_INTERVAL: u64 = 1000;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let Some(passed) = execute(&arguments) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    ExitCode::from(u8::from(!passed))
}

/// Returns whether all seeds passed, or `None` if the arguments are invalid.
fn execute(arguments: &[String]) -> Option<bool> {
    let (mode, arguments) = match arguments {
        [flag, rest @ ..] if flag == "--raft" => (ClusterMode::Raft, rest),
        _ => (ClusterMode::Priority, arguments),
    };
    match arguments {
        [seed] if !seed.contains("..") => Some(replay(mode, seed.parse().ok()?)),
        [seeds] => Some(search(mode, parse_seeds(seeds)?, None)),
        [seeds, flag, threads] if flag == "--threads" => Some(search(
            mode,
            parse_seeds(seeds)?,
            Some(threads.parse().ok()?),
        )),
        _ => None,
    }
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    let (first, end) = text.split_once("..")?;
    Some(first.parse().ok()?..end.parse().ok()?)
}

fn replay(mode: ClusterMode, seed: u64) -> bool {
    let _trace = print_trace();
    let result = run_seed(mode, seed).result;
    result
        .inspect_err(|violation| println!("{violation}"))
        .is_ok()
}

fn search(mode: ClusterMode, seeds: Range<u64>, threads: Option<NonZeroUsize>) -> bool {
    let report = run_seeds(mode, seeds, threads, |seed, report| {
        if let Some(violation) = report.failures.get(&seed) {
            println!("seed {seed}: {violation}");
        }
        if report.runs.is_multiple_of(PROGRESS_INTERVAL) {
            eprintln!("progress: {report}");
        }
        ControlFlow::Continue(())
    });
    println!("{}{report}", report.coverage);
    report.failures.is_empty()
}
