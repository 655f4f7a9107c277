//! Nodes whose writes are slow, hang or fail.

use crate::tests::world::{FOREVER, World};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn hanging_fsync_is_a_fault() {
    let mut world = World::running(1, 0).await;

    world.nodes[0].files.set_fsync_time(FOREVER);
    world.run_for(2000).await;
    let fault = world.nodes[0].app.status.fault;
    world.nodes[0].files.set_fsync_time(Duration::ZERO);

    assert_eq!(
        fault,
        Some("writes to the Raft log are slow or have stalled")
    );

    world.settle(0, 1).await;
    world.run_for(100).await;
    assert_eq!(world.nodes[0].app.status.fault, None);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn leader_with_slow_disk_hands_off_until_it_recovers() {
    let mut world = World::running(3, 0).await;
    let slow = Duration::from_millis(1500);
    world.nodes[0].files.set_fsync_time(slow);
    world.until(|world| world.leader() > Some(0)).await;

    for _ in 0..100 {
        world.run_for(40).await;
        assert!(world.nodes[0].app.status.fault.is_some());
        assert_ne!(world.leader(), Some(0));
    }

    // The fault ends even if nothing is proposed.
    for node in &mut world.nodes {
        node.app.idle = true;
    }
    world.run_for(4000).await;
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
    let slow = Duration::from_millis(2500);
    world.nodes[0].files.set_fsync_time(slow);

    world
        .until(|world| world.committed.len() > length + 3)
        .await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}

#[tokio::test(start_paused = true)]
async fn failed_fsync_stops_node() {
    for (node, file) in [(0, "log"), (0, "snapshot"), (1, "log")] {
        let mut world = World::running(3, 0).await;

        world.nodes[node].files.fail_fsync(file);
        let error = world.failure(node).await.to_string();
        assert_eq!(error, format!("cannot write `{file}`: disk is full"));

        world.settle(1 - node, 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_purge_stops_idle_follower() {
    let mut world = World::running(3, 0).await;
    world.nodes[0].app.idle = true;
    world.run_for(1000).await;

    world.nodes[1].files.fail_create("log.tmp");
    // This entry triggers a compaction, and no write follows it.
    world.nodes[0].app.padding = 10_000;
    let error = world.failure(1).await.to_string();
    assert_eq!(error, "cannot write `log`: disk is full");
}
