//! Random executions, which are longer than those of the exhaustive search and have other cluster
//! sizes. The invariants are checked after every step.

use super::checker::optional_steps;
use super::scenario::*;

// These two numbers only trade coverage for run time.
const WALKS: u64 = 200;
const STEPS_PER_WALK: usize = 40;

const MIN_NODES: usize = 2;
const MAX_NODES: usize = 5;

/// Takes random steps that are `allowed`, and checks that the cluster converges afterwards.
fn random_walks(allowed: fn(Step) -> bool) {
    for seed in 0..WALKS {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let size = rng.usize(MIN_NODES..=MAX_NODES);
        let mut sim = Scenario::converged(size);

        for _ in 0..STEPS_PER_WALK {
            let mut steps = optional_steps(&sim.world);
            steps.retain(|step| allowed(*step));
            let step = steps[rng.usize(..steps.len())];
            sim.step(step);

            // Half of the steps follow at once. The others can come at any stage of the recovery.
            if rng.bool() {
                sim.run(rng.u64(..SETTLE));
            }
        }

        sim.assert_converges();
    }
}

/// None of these steps excuses a split brain, so the invariants fail if two nodes ever serve.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn random_crashes_never_split() {
    random_walks(|step| matches!(step, Step::Node(Crash | Start | Grant, _)));
}

/// Allows every step, except for wiped disks and for link faults other than partitions. The
/// exhaustive search covers those.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn converges_after_random_faults() {
    random_walks(|step| match step {
        Step::Link(fault, ..) => fault == Partition,
        step => !matches!(step, Step::Node(StartWiped, _)),
    });
}
