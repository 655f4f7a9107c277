//! Exhaustive checks of small clusters.
//!
//! Each test names a starting state and a budget. [`check`] asserts the invariants in every state
//! that it can reach, and that the cluster converges once the faults end.
//!
//! - `Budget::faults(n)` allows `n` faults in total. A requested handoff counts as one.
//! - `.node(n, actions)` and `.link(n, faults)` allow each of those `n` times, on any node or link.
//! - `.reorderings(n)` lets only `n` steps per instant overtake an older one. Without it, the steps
//!   happen in any order.
//!
//! The numbers only limit the size of a search. For the same reason, some tests search their faults
//! one after another.
//!
//! `FAIRLOCK_MODEL_FAULTS=n` adds `n` faults to every search, which takes far longer. Some
//! combinations have infinitely many states and are left to the simulator: terms rise without bound
//! under two permanent partitions, and packets accumulate under a permanent stall and a crash.

use super::checker::{Budget, check};
use super::step::LinkFault::*;
use super::step::NodeAction::*;
use super::step::Step;
use super::world::World;
use crate::cluster::Timing;
use fairlock_protocol::Millis;

/// Small multiples of one interval, so that timers coincide in every possible order.
const TIMING: Timing = Timing {
    heartbeat_interval: Millis(500),
    failure_timeout: Millis(1500),
    discovery_timeout: Millis(2000),
    preempt_delay: Millis(1000),
    preempt_delay_max: Millis(2000),
    backoff_reset_after: Millis(3000),
    drain_timeout: Millis(1000),
    preempt: true,
};

/// Enough steps for three starting nodes to converge. The value is empirical.
const STARTUP_STEPS: usize = 200;

/// Three nodes have started, and have not yet exchanged a message.
fn starting() -> World {
    let mut world = World::new(3, TIMING);
    for node in 0..3 {
        world.apply(Step::Node(Start, node));
    }
    world
}

/// Node 0 serves, and the other two are synced.
fn converged() -> World {
    let mut world = starting();
    for _ in 0..STARTUP_STEPS {
        world.apply(world.ready_steps()[0]);
    }
    assert!(world.has_converged(), "{world}");
    world
}

/// Takes the oldest ready step until exactly `nodes` serve.
fn run_until_serving(world: &mut World, nodes: &[usize]) {
    /// Turns a hang into a failure. It is far more than any test needs.
    const MAX_STEPS: usize = 100_000;

    for _ in 0..MAX_STEPS {
        if world.serving() == nodes {
            return;
        }
        world.apply(world.ready_steps()[0]);
    }
    panic!("nodes {nodes:?} never serve in\n{world}");
}

/// Whichever message or write comes first, only one node serves, and only in a persisted term.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn startup_in_any_order() {
    check(&starting(), Budget::faults(0));
}

/// If a fault interrupts the first election, the next term must exceed all that the peers reported.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn fault_during_startup() {
    let budget = Budget::faults(1)
        .node(1, &[Crash, Shutdown, Pause, FailDisk])
        .link(1, &[Reset]);
    check(&starting(), budget.reorderings(0));
}

/// One broken link must not make a standby take over while a witness reaches the active node, and
/// a shutdown must not leave two nodes serving.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn simple_fault_in_any_order() {
    let budget = Budget::faults(1)
        .node(1, &[Crash, Shutdown, FailDisk])
        .link(1, &[Reset, Block, Partition, Stall]);
    check(&converged(), budget);
}

/// A node that returns unsynced, with or without its disk, must not beat a synced standby.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn single_fault_and_restart() {
    let budget = Budget::faults(1)
        .node(
            1,
            &[Crash, Shutdown, Pause, Isolate, FailDisk, Start, StartWiped],
        )
        .link(1, &[Block, Partition, Stall, Reset]);
    check(&converged(), budget.reorderings(2));
}

/// An interrupted handoff must not leave the cluster without a serving node.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn fault_during_requested_handoff() {
    let handoff = Budget::faults(2).node(1, &[Handoff]).reorderings(0);
    for fault in [Crash, Shutdown, Pause, FailDisk] {
        check(&converged(), handoff.node(1, &[fault]));
    }
    check(&converged(), handoff.link(1, &[Reset]));
    check(&converged(), handoff.link(1, &[Block]));
}

/// Even if a second failure interrupts the recovery, the highest-priority node ends up serving.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn two_failures() {
    let budget = Budget::faults(2)
        .node(2, &[Crash, Shutdown, FailDisk])
        .node(1, &[Start])
        .link(2, &[Reset]);
    check(&converged(), budget.reorderings(0));
}

/// A resumed node must not serve beside its replacement, and a lost or repeated message must not
/// prevent convergence.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn pauses_and_unreliable_messages() {
    let budget = Budget::faults(2)
        .node(1, &[Pause, Shutdown])
        .link(1, &[Lose, Duplicate, Replay]);
    check(&converged(), budget.reorderings(0));
}

/// A partition can leave two nodes active. Once it heals, one must step down, even after a crash.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn partition_and_crash() {
    let crash = Budget::faults(2).node(1, &[Crash]).reorderings(0);
    check(&converged(), crash.node(1, &[Isolate]));
    check(&converged(), crash.link(1, &[Partition]));
    check(&converged(), crash.link(1, &[Block]));
}

/// A fault that interrupts the indirect probe must not prevent convergence.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn split_brain_across_a_standby() {
    // Node 1 takes over from the isolated node 0.
    let mut world = converged();
    world.apply(Step::Node(Isolate, 0));
    run_until_serving(&mut world, &[0, 1]);

    // The two active nodes can reach each other only through node 2.
    world.apply(Step::Heal);
    world.apply(Step::Link(Partition, 0, 1));

    let budget = Budget::faults(1)
        .node(1, &[Crash, Shutdown])
        .link(1, &[Reset, Lose]);
    check(&world, budget.reorderings(0));
}

/// An excluded node must not serve, whichever node crashes or shuts down.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn exclusion_and_failure() {
    let exclusion = Budget::faults(2).node(1, &[Misconfigure]).reorderings(0);
    check(&converged(), exclusion.node(1, &[Crash]));
    check(&converged(), exclusion.node(1, &[Shutdown]));
}

/// The peer that rejected a new node may have the locks, so the node must not cut discovery short.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn exclusion_of_a_new_node() {
    // The full wait for a peer must exceed the shortened one of three failure timeouts, or 4.5 s.
    let timing = Timing {
        discovery_timeout: Millis(5500),
        ..TIMING
    };
    let mut world = World::new(2, timing);
    world.journals = true;

    world.apply(Step::Node(Start, 0));
    run_until_serving(&mut world, &[0]);

    // The serving node rejects node 1, which must wait for it even if it then stops.
    world.apply(Step::Node(Misconfigure, 1));
    world.apply(Step::Node(Start, 1));

    let budget = Budget::faults(1).node(1, &[Crash, Shutdown, Start]);
    check(&world, budget.reorderings(0));
}

/// A handoff must not lose an entry that is still in flight.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn grants_during_faults() {
    let budget = Budget::faults(1)
        .node(2, &[Grant])
        .node(1, &[Crash, Shutdown])
        .link(1, &[Reset, Stall]);
    check(&converged(), budget.reorderings(1));
}

/// Without a wall clock, only the disk and the peers keep a restarted node from reusing a term.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn restart_without_wall_clock() {
    for journals in [false, true] {
        let mut world = converged();
        world.wall_clocks = false;
        world.journals = journals;

        let budget = Budget::faults(3).node(3, &[Crash]).node(1, &[Start]);
        check(&world, budget.reorderings(0));
    }
}
