//! Random runs. Set `FAIRLOCK_SEEDS` to `COUNT` or `FIRST..END` to run other seeds.

use fairlock_simulation::{ClusterMode, parse_seeds, run_seed, run_seeds};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

const DEFAULT_SEEDS: u64 = 2500;

#[test]
fn priority_mode() {
    search(ClusterMode::Priority, "");
}

#[test]
fn raft_mode() {
    search(ClusterMode::Raft, "--raft ");
}

fn search(mode: ClusterMode, flag: &str) {
    let seeds = match std::env::var("FAIRLOCK_SEEDS") {
        Ok(text) => parse_seeds(&text).expect("FAIRLOCK_SEEDS must be COUNT or FIRST..END"),
        Err(_) => 0..DEFAULT_SEEDS,
    };
    let report = run_seeds(mode, seeds.clone(), None, |_, report| {
        match report.failures.len() {
            0 => ControlFlow::Continue(()),
            _ => ControlFlow::Break(()),
        }
    });
    if let Some((seed, violation)) = report.failures.first_key_value() {
        let command = "cargo run --profile simulation -p fairlock-simulation";
        panic!("{violation}\nreplay: {command} -- {flag}{seed}");
    }
    println!("{}{report}", report.coverage);
    if seeds.end - seeds.start >= DEFAULT_SEEDS {
        let missing = report.coverage.missing(mode);
        assert!(missing.is_empty(), "not covered: {missing:?}");
    }
}

#[test]
fn runs_are_deterministic() {
    let mut digests = BTreeSet::new();
    for mode in [ClusterMode::Priority, ClusterMode::Raft] {
        for seed in 0..32 {
            let digest = run_seed(mode, seed).digest;
            assert_eq!(run_seed(mode, seed).digest, digest, "{mode:?} {seed}");
            assert!(digests.insert(digest), "{mode:?} {seed} repeats a run");
        }
    }
}
