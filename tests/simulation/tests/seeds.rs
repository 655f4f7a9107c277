//! Random runs. `FAIRLOCK_SEED` selects other seeds.

use fairlock_simulation::{ClusterMode, Faults, run_seed, run_seeds};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

#[test]
fn priority_mode() {
    search(ClusterMode::Priority, Faults::Mixed, "");
}

#[test]
fn raft_mode() {
    search(ClusterMode::Raft, Faults::Mixed, "--raft ");
}

#[test]
fn ordinary_operations_by_priority() {
    search(ClusterMode::Priority, Faults::Ordinary, "--ordinary ");
}

#[test]
fn ordinary_operations_with_raft() {
    search(ClusterMode::Raft, Faults::Ordinary, "--raft --ordinary ");
}

fn search(mode: ClusterMode, faults: Faults, flags: &str) {
    let default_seeds = match faults {
        Faults::Mixed => 2500,
        Faults::Ordinary => 1000,
    };
    let seeds = fairlock_test_seeds::seeds(0..default_seeds);
    let report = run_seeds(mode, faults, seeds.clone(), None, |_, report| match report
        .failures
        .len()
    {
        0 => ControlFlow::Continue(()),
        _ => ControlFlow::Break(()),
    });
    if let Some((seed, violation)) = report.failures.first_key_value() {
        let command = "cargo run --profile simulation -p fairlock-simulation";
        panic!("{violation}\nreplay: {command} -- {flags}{seed}");
    }
    println!("{}{report}", report.coverage);
    // Other seeds can miss a rare case by chance.
    if seeds.start == 0 && seeds.end >= default_seeds {
        let missing = report.coverage.missing(mode, faults);
        assert!(missing.is_empty(), "not covered: {missing:?}");
    }
}

#[test]
fn runs_are_deterministic() {
    let mut digests = BTreeSet::new();
    for mode in [ClusterMode::Priority, ClusterMode::Raft] {
        for seed in 0..32 {
            let faults = [Faults::Mixed, Faults::Ordinary][usize::from(seed % 4 == 0)];
            let digest = run_seed(mode, faults, seed).digest;
            assert_eq!(
                run_seed(mode, faults, seed).digest,
                digest,
                "{mode:?} {seed}"
            );
            assert!(digests.insert(digest), "{mode:?} {seed} repeats a run");
        }
    }
}
