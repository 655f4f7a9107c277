//! Random runs. `FAIRLOCK_SEED` selects other seeds.

use fairlock_simulation::{ClusterMode, run_seed, run_seeds};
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
    let seeds = fairlock_test_seeds::seeds(0..DEFAULT_SEEDS);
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
    // Other seeds can miss a rare case by chance.
    if seeds.start == 0 && seeds.end >= DEFAULT_SEEDS {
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
