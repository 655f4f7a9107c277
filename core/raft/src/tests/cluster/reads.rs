//! Reads, which are empty proposals, and clusters that write nothing. The world checks that no
//! confirmed read is stale.

use crate::tests::world::{
    FAILURE_TIMEOUT_MS, FOREVER, PROPAGATION_MS, SEVERAL_ELECTIONS_MS, World,
};
use fairlock_engine::raft::{MembershipChange, RaftRequest};

/// Returns a cluster that has finished its writes. Its leader, now and later, only reads if
/// `reading` is set, and otherwise does nothing.
async fn cluster_without_writes(size: usize, reading: bool) -> World {
    let mut world = World::running(size, 0).await;
    for node in &mut world.nodes {
        node.app.idle = true;
        node.app.reading = reading;
    }
    world.run_for(PROPAGATION_MS).await;
    world
}

/// Waits until node `index` has confirmed `count` more reads. Returns the milliseconds that took.
async fn read(world: &mut World, index: usize, count: usize) -> u64 {
    let reads = world.nodes[index].app.reads + count;
    world
        .millis_until(|world| world.nodes[index].app.reads >= reads)
        .await
}

#[tokio::test(start_paused = true)]
async fn reads_cause_no_fsync() {
    for size in [1, 3] {
        let mut world = cluster_without_writes(size, true).await;
        let before = Vec::from_iter(world.nodes.iter().map(|node| {
            let disk = &node.files;
            (disk.fsyncs(), disk.files())
        }));

        let millis = read(&mut world, 0, 100).await;

        // Only the disk checks remain, and they change no file.
        let checks = millis.div_ceil(FAILURE_TIMEOUT_MS);
        for (node, (fsyncs, files)) in world.nodes.iter().zip(before) {
            let added = node.files.fsyncs() - fsyncs;
            assert!(added <= checks, "{added} fsyncs in {millis} ms");
            assert_eq!(node.files.files(), files);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_confirms_no_read() {
    let mut world = cluster_without_writes(3, false).await;

    // The leader's lease is still valid when the read arrives.
    world.isolate(0);
    world.nodes[0].app.reading = true;
    world.nodes[1].app.idle = false;
    world.nodes[2].app.idle = false;
    world.commit(1).await;
    let old_leader = &world.nodes[0].app;
    assert_eq!(old_leader.reads, 0, "confirmed a read without a majority");
    assert_eq!(old_leader.epoch, None);

    // It reads again once it has caught up and preempted its successor.
    world.heal();
    read(&mut world, 0, 1).await;
}

#[tokio::test(start_paused = true)]
async fn learner_confirms_no_read() {
    let mut world = cluster_without_writes(2, false).await;

    // The other voter stops before node 2 is promoted. Node 2 still answers heartbeats.
    world.add_node();
    world.start(2);
    world.request(0, RaftRequest::Change(MembershipChange::Add("2".into())));
    world
        .until(|world| world.nodes[0].app.status.members.len() == 3)
        .await;
    world.kill(1).await;
    assert_eq!(world.nodes[0].app.status.voters(), 2);

    world.nodes[0].app.reading = true;
    world.until(|world| world.leader().is_none()).await;
    assert_eq!(world.nodes[0].app.reads, 0);
}

#[tokio::test(start_paused = true)]
async fn reads_continue_across_a_handoff() {
    let mut world = World::running(3, 0).await;
    for node in &mut world.nodes {
        node.app.reading = true;
    }
    read(&mut world, 0, 3).await;
    let resets = world.nodes[0].app.resets;

    world.hand_off(2).await;
    read(&mut world, 2, 3).await;
    assert_eq!(world.nodes[0].app.resets, resets);
}

#[tokio::test(start_paused = true)]
async fn leader_with_stalled_disk_hands_off_without_writes() {
    for reading in [true, false] {
        let mut world = cluster_without_writes(3, reading).await;

        world.nodes[0].files.set_fsync_time(FOREVER);
        world.until(|world| world.leader() == Some(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_leader_keeps_its_role_after_one_slow_fsync() {
    let mut world = cluster_without_writes(3, false).await;
    let epoch = world.nodes[0].app.epoch;

    // A leader hands off once its fault has lasted 2 s. This fsync ends after 1.4 s of that.
    let files = world.nodes[0].files.clone();
    let usual = files.fsync_time();
    files.set_fsync_time(FOREVER);
    let has_fault = |world: &World| world.nodes[0].app.status.fault.is_some();
    world.until(has_fault).await;
    world.run_for(1400).await;
    files.set_fsync_time(usual);

    world.run_for(SEVERAL_ELECTIONS_MS).await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}

#[tokio::test(start_paused = true)]
async fn disk_that_stays_slow_is_checked_at_the_usual_interval() {
    let mut world = cluster_without_writes(1, false).await;
    let files = world.nodes[0].files.clone();
    files.set_fsync_time(std::time::Duration::from_millis(1200));
    world.run_for(10_000).await;

    // A write must wait for a check in progress. Each takes 1.2 s, and 1 s passes until the next.
    let before = files.fsyncs();
    world.run_for(22_000).await;
    assert_eq!(files.fsyncs() - before, 10);
}

#[tokio::test(start_paused = true)]
async fn failed_disk_check_only_causes_a_handoff() {
    let mut world = cluster_without_writes(3, false).await;
    world.nodes[0].files.fail_fsync("synced");
    world.until(|world| world.leader() == Some(1)).await;

    // Without node 2, a commit needs node 0.
    world.kill(2).await;
    world.nodes[1].app.idle = false;
    world.commit(1).await;
}

#[tokio::test(start_paused = true)]
async fn follower_with_stalled_disk_is_passed_over_without_writes() {
    let mut world = cluster_without_writes(5, true).await;
    let term = world.nodes[0].app.status.term;

    // By priority, node 1 would be the successor. A failed transfer to it would use up a term.
    world.nodes[0].files.set_fsync_time(FOREVER);
    world.nodes[1].files.set_fsync_time(FOREVER);
    world.until(|world| world.has_leader_other_than(0)).await;
    assert_eq!(world.leader(), Some(2));
    assert_eq!(world.nodes[2].app.status.term, term + 1);
}

#[tokio::test(start_paused = true)]
async fn reads_continue_if_every_disk_stalls() {
    let mut world = cluster_without_writes(3, true).await;
    let epoch = world.nodes[0].app.epoch;

    for node in &world.nodes {
        node.files.set_fsync_time(FOREVER);
    }
    world.run_for(2 * SEVERAL_ELECTIONS_MS).await;

    read(&mut world, 0, 3).await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}
