//! Clusters under seeded faults, membership changes and handoffs.
//!
//! [`World`] checks at every step that all nodes see prefixes of one committed list, and that
//! acknowledgements are durable. This adds three checks of liveness, each of which fails by
//! timing out.

use super::new_connections::failing;
use super::world::{FAILURE_TIMEOUT_MS, IN_FLIGHT_ENTRIES, World, simulate};
use crate::types::lock;
use crate::{PortFault, PortState};
use Fault::*;
use fairlock_engine::raft::{MemberStatus, MembershipChange, RaftRequest};
use std::time::Duration;

/// The number of faults in a run.
const FAULTS: usize = 20;

/// A short pause puts the next fault inside an election, a handoff or a membership change.
const MAX_SHORT_PAUSE_MILLIS: u64 = 300;
/// A long pause can outlast a failover, which begins within 1.5 failure timeouts.
const MAX_LONG_PAUSE_MILLIS: u64 = 2500;
/// The longest time that a stopping leader gets for its handoff. It is often too short.
const MAX_GRACE_MILLIS: u64 = 500;

/// Twice the time after which a write counts as slow.
const MAX_SLOW_FSYNC_MILLIS: u64 = 2 * FAILURE_TIMEOUT_MS;
/// Comparable to the latency of the network.
const MAX_HEALTHY_FSYNC_MILLIS: u64 = 50;

/// This many commits include at least one that was not in flight when the wait began.
const NEW_COMMITS: usize = IN_FLIGHT_ENTRIES + 1;

#[derive(Clone, Copy, Debug)]
enum Fault {
    CutPower,
    CutAllPower,
    Kill,
    Restart,
    Isolate,
    CutLink,
    FailPort,
    DropNewConnections,
    Stall,
    RestartGracefully,
    HandOff,
    Remove,
    Add,
    /// Slows down some disks and overloads some nodes, and ends this for the others.
    Strain,
    EndStrain,
    /// Ends every fault except for the strain.
    EndAll,
}

/// Some are repeated, which makes them more likely.
const CHOICES: [Fault; 24] = [
    CutPower,
    CutPower,
    CutAllPower,
    Kill,
    Restart,
    Isolate,
    CutLink,
    FailPort,
    DropNewConnections,
    Stall,
    RestartGracefully,
    HandOff,
    HandOff,
    Remove,
    Remove,
    Add,
    Add,
    Strain,
    EndStrain,
    EndStrain,
    EndAll,
    EndAll,
    EndAll,
    EndAll,
];

/// No sequence of faults loses a committed entry, or keeps the cluster from committing afterwards.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn random_faults() {
    for seed in fairlock_test_seeds::seeds(0..50) {
        println!("FAIRLOCK_SEED={seed}");
        let digest = simulate(run(seed));
        println!("digest of seed {seed}: {digest:016x}");
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn seeds_replay_exactly() {
    let mut previous = None;
    for seed in fairlock_test_seeds::seeds(0..6) {
        println!("FAIRLOCK_SEED={seed}");
        let digest = simulate(run(seed));
        assert_eq!(simulate(run(seed)), digest, "seed {seed} did not replay");
        assert_ne!(previous, Some(digest), "two seeds had the same run");
        previous = Some(digest);
    }
}

/// Returns the digest of the run.
async fn run(seed: u64) -> u64 {
    let size = [3, 4, 5][seed as usize % 3];
    let mut world = World::running(size, seed).await;
    // This gives each node the random fsync time of a healthy disk.
    end_strain(&mut world);

    for _ in 0..FAULTS {
        inject(&mut world).await;

        // In every other run, the leaders also read. A restart clears this flag.
        for node in &mut world.nodes {
            node.app.reading = seed % 2 == 1;
        }

        let limit = if world.rng.bool() {
            MAX_SHORT_PAUSE_MILLIS
        } else {
            MAX_LONG_PAUSE_MILLIS
        };
        let millis = world.rng.u64(..limit);
        world.run_for(millis).await;
    }

    // Slow disks and overload delay an election, but do not prevent it.
    end_faults(&mut world);
    world.commit(NEW_COMMITS).await;

    repair(&mut world).await;
    survive_loss_of_leader(&mut world).await;
    world.digest()
}

/// Injects one random fault. A fault that needs a leader ends all faults if there is none.
async fn inject(world: &mut World) {
    let size = world.nodes.len();
    let node = world.rng.usize(..size);
    let other = world.rng.usize(..size);
    let leader = world.leader();

    // The failure of a leader is the most disruptive, so make it the most likely.
    let victim = match leader {
        Some(leader) => {
            if world.rng.bool() {
                leader
            } else {
                node
            }
        }
        None => node,
    };

    let fault = CHOICES[usize::from(world.rng.u8(..CHOICES.len() as u8))];
    println!("{fault:?}: node {node}, other {other}, leader {leader:?}, victim {victim}");

    match (fault, leader) {
        (CutPower, _) => {
            world.cut_power([victim]).await;
            world.start(victim);
        }
        (CutAllPower, _) => {
            world.cut_power(0..size).await;
            world.start_all();
        }
        (Kill, _) => world.kill(victim).await,
        (Restart, _) => {
            world.kill(victim).await;
            world.start(victim);
        }
        (Isolate, _) => world.isolate(victim),
        (CutLink, _) => lock(&world.network).cut.extend([(node, other)]),
        (FailPort, _) => world.set_port(victim, failing(PortFault::OutOfDescriptors)),
        (DropNewConnections, _) => {
            world.drop_new_connections(victim, 0..size);
            world.report_failed_dials(victim, 0..size);
        }
        (Stall, _) => world.nodes[victim].app.stalled = true,
        (RestartGracefully, Some(leader)) => {
            world.request(leader, RaftRequest::Leave);
            let millis = world.rng.u64(..MAX_GRACE_MILLIS);
            world.run_for(millis).await;
            world.kill(leader).await;
            world.start(leader);
        }
        (HandOff, Some(leader)) => {
            let app = &world.nodes[leader].app;
            if let (Some(epoch), Some(member)) = (app.epoch, app.status.members.get(node)) {
                let target = member.id;
                world.request(leader, RaftRequest::Handoff { epoch, target });
            }
        }
        (Remove, Some(leader)) => {
            let change = MembershipChange::Remove(victim.to_string());
            world.request(leader, RaftRequest::Change(change));
        }
        (Add, Some(leader)) => {
            let change = MembershipChange::Add(outsider(world, leader).unwrap_or(node).to_string());
            world.request(leader, RaftRequest::Change(change));
        }
        (Strain, _) => strain(world),
        (EndStrain, _) => end_strain(world),
        (EndAll, _) | (RestartGracefully | HandOff | Remove | Add, None) => end_faults(world),
    }
}

/// Slows down the disks of random nodes, and overloads random nodes.
fn strain(world: &mut World) {
    // The shares of the nodes that are affected, in thirds.
    let slow = world.rng.u8(..=3);
    let overloaded = world.rng.u8(..=3);

    for index in 0..world.nodes.len() {
        let millis = if world.rng.u8(..3) < slow {
            world.rng.u64(..=MAX_SLOW_FSYNC_MILLIS)
        } else {
            healthy_fsync_millis(world)
        };

        let is_overloaded = world.rng.u8(..3) < overloaded;
        println!("node {index}: fsyncs take {millis} ms, overloaded: {is_overloaded}");
        let time = Duration::from_millis(millis);
        world.nodes[index].files.set_fsync_time(time);
        world.set_overloaded(index, is_overloaded);
    }
}

/// Power loss can interrupt only a write that takes time. One that takes none races with the
/// node's other tasks instead.
fn healthy_fsync_millis(world: &mut World) -> u64 {
    if world.rng.bool() {
        world.rng.u64(..MAX_HEALTHY_FSYNC_MILLIS)
    } else {
        0
    }
}

/// Gives every node a healthy disk, and ends every overload.
fn end_strain(world: &mut World) {
    for index in 0..world.nodes.len() {
        let time = Duration::from_millis(healthy_fsync_millis(world));
        world.nodes[index].files.set_fsync_time(time);
        world.set_overloaded(index, false);
    }
}

fn end_faults(world: &mut World) {
    world.heal();
    for index in 0..world.nodes.len() {
        world.nodes[index].app.stalled = false;
        world.set_port(index, PortState::default());
        world.start(index);
    }
}

/// Returns a node that the leader does not list as a member.
fn outsider(world: &World, leader: usize) -> Option<usize> {
    let members = &world.nodes[leader].app.status.members;
    let is_member = |index: &usize| members.iter().any(|m| m.address == index.to_string());
    (0..world.nodes.len()).find(|index| !is_member(index))
}

/// Once all faults have ended, the cluster commits again, and every node can become a voter.
async fn repair(world: &mut World) {
    /// A margin, not a derived limit, for the requests of the last faults to finish.
    const DRAIN_MILLIS: u64 = 6 * FAILURE_TIMEOUT_MS;
    /// Also a margin. Most additions succeed at once.
    const ATTEMPTS_PER_NODE: usize = 5;

    end_strain(world);
    world.run_for(DRAIN_MILLIS).await;

    // Add the removed nodes again.
    for _ in 0..ATTEMPTS_PER_NODE * world.nodes.len() {
        let length = world.committed.len();
        world
            .until(|world| world.committed.len() > length && world.leader().is_some())
            .await;

        let leader = world.leader().unwrap();
        let Some(node) = outsider(world, leader) else {
            break;
        };
        // A preemption can interrupt the change, which the next iteration then retries.
        let _ = world.add(leader, node).await;
    }

    // The leader promotes them once they have caught up.
    let is_ready = |member: &&MemberStatus| member.is_voter() && member.is_synced();
    let all_are_ready = |world: &World| {
        world.leader().is_some_and(|leader| {
            let members = world.nodes[leader].app.status.members.iter();
            members.filter(is_ready).count() == world.nodes.len()
        })
    };
    world.until(all_are_ready).await;
}

/// As soon as the leader reports all voters, the others can do without it, even under strain.
async fn survive_loss_of_leader(world: &mut World) {
    let leader = world.leader().unwrap();
    strain(world);
    if world.rng.bool() {
        world.kill(leader).await;
    } else {
        world.nodes[leader].app.stalled = true;
    }
    world.commit(NEW_COMMITS).await;
}
