//! Nodes whose writes are slow, hang or fail. A write is slow if it outlasts the failure timeout.

use crate::tests::world::{
    FAILURE_TIMEOUT_MS, FOREVER, HUGE_ENTRY_BYTES, PREEMPT_DELAY_MS, PROPAGATION_MS, STEP_MS, World,
};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn hanging_fsync_is_a_fault() {
    /// A node refreshes its status every 50 ms, and its application reads that within one step.
    const STATUS_DELAY_MS: u64 = 100;

    let mut world = World::running(1, 0).await;

    world.nodes[0].files.set_fsync_time(FOREVER);
    world.run_for(2 * FAILURE_TIMEOUT_MS).await;
    assert_eq!(
        world.nodes[0].app.status.fault,
        Some("writes to the Raft log are slow or have stalled")
    );

    world.nodes[0].files.set_fsync_time(Duration::ZERO);
    world.settle(0, 1).await;
    world.run_for(STATUS_DELAY_MS).await;
    assert_eq!(world.nodes[0].app.status.fault, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn leader_with_slow_disk_hands_off_and_has_a_fault_until_it_recovers() {
    const FSYNC_MS: u64 = FAILURE_TIMEOUT_MS * 3 / 2;
    /// Enough to append the batch in progress and the one queued behind it, with a margin.
    const DRAIN_MS: u64 = 2 * FSYNC_MS + FAILURE_TIMEOUT_MS;

    let mut world = World::running(3, 0).await;
    let slow = Duration::from_millis(FSYNC_MS);
    world.nodes[0].files.set_fsync_time(slow);
    world.until(|world| world.has_leader_other_than(0)).await;

    // Node 0 keeps its fault, and does not lead, for twice the preemption delay.
    for _ in 0..2 * PREEMPT_DELAY_MS / STEP_MS {
        world.run_for(STEP_MS).await;
        assert!(world.nodes[0].app.status.fault.is_some());
        assert_ne!(world.leader(), Some(0));
    }

    // The proposals stop, so that no later entry can show that the disk has recovered.
    for node in &mut world.nodes {
        node.app.idle = true;
    }
    world.run_for(DRAIN_MS).await;

    // The fault ends nevertheless.
    world.nodes[0].files.set_fsync_time(Duration::ZERO);
    world
        .until(|world| world.nodes[0].app.status.fault.is_none())
        .await;
}

#[tokio::test(start_paused = true)]
async fn slow_leader_stays_if_the_majority_needs_it() {
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch;
    let length = world.committed.len();

    world.kill(2).await;

    // Each fsync outlasts the two failure timeouts for which an unfit leader waits for a commit.
    let slow = Duration::from_millis(FAILURE_TIMEOUT_MS * 5 / 2);
    world.nodes[0].files.set_fsync_time(slow);

    // Enough commits for the fault to outlast its tolerance several times.
    const SLOW_COMMITS: usize = 3;
    world
        .until(|world| world.committed.len() > length + SLOW_COMMITS)
        .await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}

#[tokio::test(start_paused = true)]
async fn failed_fsync_stops_node() {
    // The leader fails on each of its files, and then a follower fails.
    for (node, file, next_leader) in [(0, "log", 1), (0, "snapshot", 1), (1, "log", 0)] {
        let mut world = World::running(3, 0).await;

        world.nodes[node].files.fail_fsync(file);
        let error = world.failure(node).await.to_string();
        assert_eq!(error, format!("cannot write `{file}`: disk is full"));

        world.settle(next_leader, 2).await;
    }
}

/// Openraft by itself would notice the failure only at its next write.
#[tokio::test(start_paused = true)]
async fn failed_purge_stops_idle_follower() {
    let mut world = World::running(3, 0).await;
    world.nodes[0].app.idle = true;
    world.run_for(PROPAGATION_MS).await;

    world.nodes[1].files.fail_create("log.tmp");
    // This entry triggers a compaction, and no write follows it.
    world.nodes[0].app.padding = HUGE_ENTRY_BYTES;
    let error = world.failure(1).await.to_string();
    assert_eq!(error, "cannot write `log`: disk is full");
}
