//! Nodes that are paused for longer than `failure_timeout` (Clustering 6 and 15).

use crate::{Result, acquire, held, pair, start};
use fairlock_simulation::{Crash, Fault, Host, MS, Plan, SECOND, World};

/// Checks which standbys node 0 lists as synced, and that its view of node 1 agrees.
#[track_caller]
fn assert_synced_standbys(world: &World, expected: &[usize]) {
    let active = world.node(0).expect("running");
    let priority = active.cluster().priority().expect("priority mode");

    // The simulator gives node `i` the address `n{i}:1`.
    let addresses: Vec<_> = expected.iter().map(|node| format!("n{node}:1")).collect();
    assert_eq!(priority.standby_list(), addresses.join(","));

    let nodes = priority.nodes(active.engine(), active.log());
    assert_eq!(nodes[1].synced, expected.contains(&1));
}

#[test]
fn frozen_standby_is_not_synced() -> Result {
    let world = &mut start(Plan::scripted(3))?;
    assert_synced_standbys(world, &[1, 2]);

    // Node 1 is silent for twice the `failure_timeout`.
    world.inject(Fault::Pause(1, 5 * SECOND));
    world.run_for(2 * SECOND)?;
    assert_synced_standbys(world, &[2]);

    // It resumes and catches up.
    world.run_for(5 * SECOND)?;
    assert_synced_standbys(world, &[1, 2]);
    Ok(())
}

#[test]
fn unreplicated_grant_survives_pause() -> Result {
    let world = &mut pair()?;

    // Node 0 grants the lock while its standby is down.
    world.inject(Fault::Crash(1, Crash::Kill));
    acquire(world, 0)?;

    // Node 1 returns without the grant, and takes over after its `discovery_timeout` of 3 s.
    world.inject(Fault::Pause(0, 5 * SECOND));
    world.inject(Fault::Start(1));
    world.run_for(4 * SECOND)?;
    assert_eq!(world.serving(), [1]);
    assert_eq!(held(world), [1, 0]);

    // Node 0 resumes and merges.
    world.run_for(2 * SECOND)?;
    assert_eq!(held(world), [1, 1]);
    Ok(())
}

/// A node that steps down after a pause must merge a grant even if a standby has acknowledged it,
/// because a different standby may have taken over.
#[test]
fn grant_that_only_another_standby_has_survives_pause() -> Result {
    let world = &mut start(Plan::scripted(3))?;

    // The grant is replicated to node 2, but not to node 1.
    world.inject(Fault::Cut(Host::Node(0), Host::Node(1)));
    acquire(world, 0)?;
    world.run_for(100 * MS)?;

    // Both nodes with the grant are paused, node 2 for the rest of the test. Node 1 takes over,
    // once it has waited 10 s for node 2 (Clustering 7).
    world.inject(Fault::Pause(2, 30 * SECOND));
    world.inject(Fault::Pause(0, 15 * SECOND));
    world.run_for(14 * SECOND)?;
    assert_eq!(world.serving(), [1]);
    assert_eq!(held(world), [1, 0]);

    // Node 0 resumes and merges.
    world.inject(Fault::Heal);
    world.run_for(3 * SECOND)?;
    assert_eq!(held(world), [1, 1]);
    Ok(())
}
