//! Random runs. `FAIRLOCK_SEED` selects other seeds.

use fairlock_simulation::{
    ClusterMode, Faults, Report, run_seed, run_seed_accepting_losses, run_seeds,
};
use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

/// One in this many new seeds may have an unexplained loss. See "Losses" in the README.
const SEEDS_PER_LOSS: usize = 1000;

/// A fixed seed that reaches a known limitation of priority mode. It may have an unexplained loss,
/// but must pass every other check.
struct KnownLimitation {
    faults: Faults,
    seed: u64,
    /// A part of the violation's message.
    violation: &'static str,
}

const KNOWN_LIMITATIONS: &[KnownLimitation] = &[
    // The active node is paused during a partition, and then checks its role. A client that has only
    // its address misses the other node's takeover, and cannot renew a lease of 2 s in time.
    KnownLimitation {
        faults: Faults::Tokens,
        seed: 366,
        violation: "was lost as unconfirmed",
    },
];

#[test]
fn priority_mode() {
    search(ClusterMode::Priority, Faults::Mixed);
}

#[test]
fn raft_mode() {
    search(ClusterMode::Raft, Faults::Mixed);
}

#[test]
fn ordinary_operations_by_priority() {
    search(ClusterMode::Priority, Faults::Ordinary);
}

#[test]
fn ordinary_operations_with_raft() {
    search(ClusterMode::Raft, Faults::Ordinary);
}

#[test]
fn load_balancer_by_priority() {
    search(ClusterMode::Priority, Faults::Balancer);
}

#[test]
fn load_balancer_with_raft() {
    search(ClusterMode::Raft, Faults::Balancer);
}

#[test]
fn calls_by_token_by_priority() {
    search(ClusterMode::Priority, Faults::Tokens);
}

#[test]
fn calls_by_token_with_raft() {
    search(ClusterMode::Raft, Faults::Tokens);
}

#[test]
fn blocked_dials() {
    search(ClusterMode::Priority, Faults::Dials);
}

#[test]
fn runs_are_deterministic() {
    /// Spreads the seeds over all kinds of search.
    const ROTATION: [Faults; 8] = [
        Faults::Ordinary,
        Faults::Balancer,
        Faults::Tokens,
        Faults::Dials,
        Faults::Ordinary,
        Faults::Mixed,
        Faults::Mixed,
        Faults::Mixed,
    ];
    /// A small sample, because every seed runs twice in each mode.
    const SEEDS: Range<u64> = 0..32;

    let mut digests = BTreeSet::new();
    for mode in [ClusterMode::Priority, ClusterMode::Raft] {
        for (seed, faults) in SEEDS.zip(ROTATION.into_iter().cycle()) {
            // Only priority mode has runs with blocked dials.
            let faults = match (mode, faults) {
                (ClusterMode::Raft, Faults::Dials) => Faults::Mixed,
                _ => faults,
            };

            let digest = run_seed(mode, faults, seed).digest;
            let repeated = run_seed(mode, faults, seed).digest;
            assert_eq!(repeated, digest, "{mode:?} {seed}");

            // A digest that ignored the run would pass the check above.
            let is_distinct = digests.insert(digest);
            assert!(is_distinct, "{mode:?} {seed} repeats a run");
        }
    }
}

/// Runs the seeds of one combination, and checks their failures and their coverage.
fn search(mode: ClusterMode, faults: Faults) {
    let fixed = fixed_seeds(faults);
    let seeds = fairlock_test_seeds::seeds(fixed.clone());
    let max_losses = max_losses(mode, faults, &seeds);
    let listed = known_limitations(mode, faults, &seeds);

    let is_listed = |seed: u64| listed.iter().any(|known| known.seed == seed);
    let unlisted_failures = |report: &Report| {
        let failed = report.failures.keys().copied();
        Vec::from_iter(failed.filter(|seed| !is_listed(*seed)))
    };

    // Stop as soon as the test is certain to fail.
    let report = run_seeds(mode, faults, seeds.clone(), None, |_, report| {
        if unlisted_failures(report).len() > max_losses {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });

    // A failed seed must be listed or within the allowance, and have no violation but a loss.
    let failed = unlisted_failures(&report);
    for (&seed, violation) in &report.failures {
        let command = replay_command(mode, faults, seed);
        let failure = format!("{violation}\nreplay: {command}");
        assert!(
            is_listed(seed) || failed.len() <= max_losses,
            "{failure}\nfailed seeds: {failed:?}"
        );

        // The first run ended at the violation, so it could hide others.
        if let Err(violation) = run_seed_accepting_losses(mode, faults, seed).result {
            panic!("{violation}\nfirst violation: {failure}");
        }
    }

    for known in &listed {
        assert_still_fails(known, &report);
    }

    if !failed.is_empty() {
        println!("\nreport: seeds with an unexplained but reported loss: {failed:?}");
    }
    println!("{}{report}", report.coverage);

    // Other seeds can miss a rare case by chance.
    if seeds.start <= fixed.start && seeds.end >= fixed.end {
        let missing = report.coverage.missing(mode, faults);
        assert!(missing.is_empty(), "not covered: {missing:?}");
    }
}

/// Returns the seeds that run by default. The counts are empirical: each range must reach every
/// case that `Coverage::missing` requires.
fn fixed_seeds(faults: Faults) -> Range<u64> {
    match faults {
        Faults::Mixed => 0..2500,
        Faults::Ordinary => 0..1000,
        Faults::Balancer => 0..300,
        Faults::Tokens | Faults::Dials => 0..500,
    }
}

/// Returns how many of `seeds` may have an unexplained loss without being listed. Only seeds beyond
/// the fixed ones may have any.
fn max_losses(mode: ClusterMode, faults: Faults, seeds: &Range<u64>) -> usize {
    let is_new = seeds.start >= fixed_seeds(faults).end;
    match (mode, faults) {
        (ClusterMode::Priority, Faults::Mixed | Faults::Tokens | Faults::Dials) if is_new => {
            seeds.clone().count() / SEEDS_PER_LOSS
        }
        _ => 0,
    }
}

/// Returns the entries of [`KNOWN_LIMITATIONS`] that a search of `seeds` runs.
fn known_limitations(
    mode: ClusterMode,
    faults: Faults,
    seeds: &Range<u64>,
) -> Vec<&'static KnownLimitation> {
    if mode == ClusterMode::Raft {
        return Vec::new();
    }

    KNOWN_LIMITATIONS
        .iter()
        .filter(|known| known.faults == faults && seeds.contains(&known.seed))
        .collect()
}

/// Checks that an entry of [`KNOWN_LIMITATIONS`] is not obsolete.
fn assert_still_fails(known: &KnownLimitation, report: &Report) {
    let seed = known.seed;
    let Some(violation) = report.failures.get(&seed) else {
        panic!("seed {seed} now passes; remove it from KNOWN_LIMITATIONS");
    };
    assert!(
        violation.to_string().contains(known.violation),
        "seed {seed} now fails for another reason: {violation}"
    );
}

/// Returns the command that replays `seed` with a trace.
fn replay_command(mode: ClusterMode, faults: Faults, seed: u64) -> String {
    let mode = match mode {
        ClusterMode::Priority => "",
        ClusterMode::Raft => "--raft ",
    };
    let faults = match faults {
        Faults::Mixed => "",
        Faults::Ordinary => "--ordinary ",
        Faults::Balancer => "--balancer ",
        Faults::Tokens => "--tokens ",
        Faults::Dials => "--dials ",
    };
    format!("cargo run --profile simulation -p fairlock-simulation -- {mode}{faults}{seed}")
}
