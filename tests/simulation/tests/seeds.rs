//! Random runs. `FAIRLOCK_SEED` selects other seeds.

use fairlock_simulation::{
    ClusterMode, Faults, Report, run_seed, run_seed_accepting_losses, run_seeds,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// One in this many new seeds may have an unexplained loss. See "Losses" in the README.
const SEEDS_PER_LOSS: usize = 1000;

/// The fixed seeds that reach a known limitation of priority mode, each with its reason and a part
/// of its violation. They may have an unexplained loss, but must pass every other check.
const KNOWN_LIMITATIONS: &[(Faults, u64, &str)] = &[
    // A standby that has missed a release merges first, so the released grant outranks a holder.
    (Faults::Mixed, 993, "was outranked without a rival"),
];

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

#[test]
fn load_balancer_by_priority() {
    search(ClusterMode::Priority, Faults::Balancer, "--balancer ");
}

#[test]
fn load_balancer_with_raft() {
    search(ClusterMode::Raft, Faults::Balancer, "--raft --balancer ");
}

#[test]
fn calls_by_token_by_priority() {
    search(ClusterMode::Priority, Faults::Tokens, "--tokens ");
}

#[test]
fn calls_by_token_with_raft() {
    search(ClusterMode::Raft, Faults::Tokens, "--raft --tokens ");
}

#[test]
fn blocked_dials() {
    search(ClusterMode::Priority, Faults::Dials, "--dials ");
}

/// Returns the expected violation of each listed seed.
fn known_limitations(mode: ClusterMode, faults: Faults) -> BTreeMap<u64, &'static str> {
    KNOWN_LIMITATIONS
        .iter()
        .filter(|(listed, ..)| mode == ClusterMode::Priority && *listed == faults)
        .map(|&(_, seed, violation)| (seed, violation))
        .collect()
}

/// Runs the seeds of one combination. `flags` selects it in the command that replays a failure.
fn search(mode: ClusterMode, faults: Faults, flags: &str) {
    let default_seeds = match faults {
        Faults::Mixed => 0..2500,
        Faults::Ordinary => 0..1000,
        Faults::Balancer => 0..300,
        Faults::Tokens | Faults::Dials => 0..500,
    };
    let seeds = fairlock_test_seeds::seeds(default_seeds.clone());

    // Only seeds beyond the fixed ones may have unlisted losses.
    let is_new = seeds.start >= default_seeds.end;
    let max_losses = match (mode, faults) {
        (ClusterMode::Priority, Faults::Mixed | Faults::Tokens | Faults::Dials) if is_new => {
            seeds.clone().count() / SEEDS_PER_LOSS
        }
        _ => 0,
    };

    let listed = known_limitations(mode, faults);
    let is_listed = |seed: u64| listed.contains_key(&seed);
    let unlisted_failures = |report: &Report| {
        let failed = report.failures.keys().copied();
        Vec::from_iter(failed.filter(|seed| !is_listed(*seed)))
    };

    let report = run_seeds(mode, faults, seeds.clone(), None, |_, report| {
        if unlisted_failures(report).len() > max_losses {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });

    let failed = unlisted_failures(&report);
    for (&seed, violation) in &report.failures {
        let command = "cargo run --profile simulation -p fairlock-simulation";
        let failure = format!("{violation}\nreplay: {command} -- {flags}{seed}");
        assert!(
            is_listed(seed) || failed.len() <= max_losses,
            "{failure}\nfailed seeds: {failed:?}"
        );

        // The first run ended at the violation, so it could hide others.
        if let Err(violation) = run_seed_accepting_losses(mode, faults, seed).result {
            panic!("{violation}\nfirst violation: {failure}");
        }
    }

    for (seed, expected) in listed.range(seeds.clone()) {
        let Some(violation) = report.failures.get(seed) else {
            panic!("seed {seed} now passes; remove it from KNOWN_LIMITATIONS");
        };
        assert!(
            violation.to_string().contains(expected),
            "seed {seed} now fails for another reason: {violation}"
        );
    }

    if !failed.is_empty() {
        println!("\nreport: seeds with an unexplained but reported loss: {failed:?}");
    }
    println!("{}{report}", report.coverage);

    // Other seeds can miss a rare case by chance.
    if seeds.start <= default_seeds.start && seeds.end >= default_seeds.end {
        let missing = report.coverage.missing(mode, faults);
        assert!(missing.is_empty(), "not covered: {missing:?}");
    }
}

#[test]
fn runs_are_deterministic() {
    let mut digests = BTreeSet::new();
    for mode in [ClusterMode::Priority, ClusterMode::Raft] {
        for seed in 0..32 {
            // Spread the seeds over all kinds of search.
            let faults = match seed % 8 {
                0 | 4 => Faults::Ordinary,
                1 => Faults::Balancer,
                2 => Faults::Tokens,
                3 if mode == ClusterMode::Priority => Faults::Dials,
                _ => Faults::Mixed,
            };

            let digest = run_seed(mode, faults, seed).digest;
            let repeated = run_seed(mode, faults, seed).digest;
            assert_eq!(repeated, digest, "{mode:?} {seed}");
            assert!(digests.insert(digest), "{mode:?} {seed} repeats a run");
        }
    }
}
