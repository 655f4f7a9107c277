//! Clusters whose disks are slow but work.

use super::world::{
    FAILURE_TIMEOUT_MS, FOREVER, HANDOFF_MS, IN_FLIGHT_ENTRIES, PREEMPT_DELAY_MS,
    PROBE_VALIDITY_MS, PROPAGATION_MS, World,
};
use crate::types::lock;
use fairlock_engine::raft::{MembershipChange, RaftRequest};
use std::time::Duration;
use tokio::time::Instant;

/// A write counts as slow once it outlasts the failure timeout. This is twice as long.
const SLOW_FSYNC_MS: u64 = 2 * FAILURE_TIMEOUT_MS;
/// Enough for a slow disk to finish the write in progress and the next one, with a margin.
const DRAIN_MS: u64 = 2 * SLOW_FSYNC_MS + PROPAGATION_MS;
/// This many commits include at least one that was not in flight when the wait began.
const NEW_COMMITS: usize = IN_FLIGHT_ENTRIES + 1;

/// One such fsync is shorter than the failure timeout, but two in a row are longer.
const MEDIUM_FSYNC_MS: u64 = FAILURE_TIMEOUT_MS * 3 / 5;

/// The duration of each node's fsyncs, in milliseconds. The values are below, at and above the
/// failure timeout, and affect a minority, a majority or all of the nodes.
const DISKS: [&[u64]; 7] = [
    &[MEDIUM_FSYNC_MS; 3],
    &[FAILURE_TIMEOUT_MS; 3],
    &[SLOW_FSYNC_MS; 3],
    &[0, 0, SLOW_FSYNC_MS],
    &[0, SLOW_FSYNC_MS, SLOW_FSYNC_MS],
    &[SLOW_FSYNC_MS, MEDIUM_FSYNC_MS, FAILURE_TIMEOUT_MS],
    &[0, 0, SLOW_FSYNC_MS, SLOW_FSYNC_MS, SLOW_FSYNC_MS],
];

/// Starts a cluster whose compactions are too rare to compete for the disks.
fn start(disks: &[u64], seed: u64) -> World {
    let mut world = World::new(disks.len(), seed);
    world.compaction_bytes = 8 << 20;
    for (index, &millis) in disks.iter().enumerate() {
        let time = Duration::from_millis(millis);
        world.nodes[index].files.set_fsync_time(time);
        world.start(index);
    }
    world
}

/// Waits for a leader that commits, and checks that it then keeps its epoch under load.
async fn await_stable_leader(world: &mut World, event: &str) -> usize {
    /// A loose bound: an election and its first commit wait for several fsyncs in a row.
    const MAX_ELECTION_MS: u64 = 15 * SLOW_FSYNC_MS;
    /// A margin for a preemption, which also waits for several fsyncs.
    const PREEMPTION_MS: u64 = 15_000;
    /// Long enough for several more preemptions, if there were any.
    const OBSERVATION_MS: u64 = 5 * PREEMPT_DELAY_MS;

    let took = world.millis_until(|world| world.leader().is_some()).await;
    println!("{event}: a leader after {took} ms");
    assert!(took < MAX_ELECTION_MS, "{event}: {took} ms");

    world.run_for(PREEMPTION_MS).await;
    let leader = world.leader().expect(event);
    let epoch = world.nodes[leader].app.epoch;

    world.run_for(OBSERVATION_MS).await;
    world.commit(2).await;
    assert_eq!(world.nodes[leader].app.epoch, epoch, "{event}");
    leader
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn cluster_forms_fails_over_and_restarts() {
    for (seed, disks) in fairlock_test_seeds::seeds(0..DISKS.len() as u64).zip(DISKS.iter().cycle())
    {
        println!("disks {disks:?}");
        let mut world = start(disks, seed);
        let leader = await_stable_leader(&mut world, "bootstrap").await;

        world.kill(leader).await;
        await_stable_leader(&mut world, "crash").await;
        world.start(leader);
        let leader = await_stable_leader(&mut world, "return").await;

        world.request(leader, RaftRequest::Leave);
        world.until(|world| world.leader() != Some(leader)).await;
        world.kill(leader).await;
        await_stable_leader(&mut world, "graceful stop").await;

        world.kill_all().await;
        world.start_all();
        await_stable_leader(&mut world, "restart").await;

        world.kill_all().await;
    }
}

/// Returns a cluster of three whose fsyncs take no time.
async fn fast_cluster() -> World {
    let mut world = start(&[0; 3], 0);
    world.settle(0, 3).await;
    world
}

/// Returns a cluster of three whose fsyncs have just begun to take `millis`.
async fn slow_cluster(millis: u64) -> World {
    let world = fast_cluster().await;
    for node in &world.nodes {
        node.files.set_fsync_time(Duration::from_millis(millis));
    }
    world
}

#[tokio::test(start_paused = true)]
async fn leader_stays_if_every_disk_is_slow() {
    const COMMITS: u64 = 10;
    /// Each commit waits for one fsync, and a quarter is added as a margin. Two fsyncs in a row
    /// would exceed this.
    const LIMIT: Duration = Duration::from_millis(COMMITS * SLOW_FSYNC_MS * 5 / 4);

    let mut world = slow_cluster(SLOW_FSYNC_MS).await;
    let epoch = world.nodes[0].app.epoch;

    let start = Instant::now();
    world.commit(COMMITS as usize).await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
    assert!(start.elapsed() < LIMIT, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn leader_commits_through_followers_while_its_write_hangs() {
    let mut world = fast_cluster().await;
    let epoch = world.nodes[0].app.epoch;

    world.nodes[0].files.set_fsync_time(FOREVER);
    world.commit(NEW_COMMITS).await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}

#[tokio::test(start_paused = true)]
async fn slow_node_is_the_last_choice_of_successor() {
    let mut world = fast_cluster().await;
    world.nodes[1]
        .files
        .set_fsync_time(Duration::from_millis(SLOW_FSYNC_MS));
    world.commit(NEW_COMMITS).await;

    // Without new entries, the slow node catches up. Wait for one fsync first, so that its probes
    // have reported the slow disk.
    world.nodes[0].app.idle = true;
    world.run_for(SLOW_FSYNC_MS + PROPAGATION_MS).await;
    world
        .until(|world| world.nodes[0].app.status.members[1].is_synced())
        .await;

    // By priority, node 1 would be the successor.
    world.request(0, RaftRequest::Leave);
    world.run_for(HANDOFF_MS).await;
    assert_eq!(world.nodes[0].app.status.leader.as_deref(), Some("2"));
}

/// A vote takes longer to write than the election timeout, which must not start a second election.
#[tokio::test(start_paused = true)]
async fn election_outlasts_the_writes_of_its_votes() {
    let mut world = slow_cluster(SLOW_FSYNC_MS).await;
    let term = world.nodes[0].app.status.term;
    world.kill(0).await;
    world.until(|world| world.leader().is_some()).await;
    assert_eq!(world.nodes[1].app.status.term, term + 1);
}

#[tokio::test(start_paused = true)]
async fn handoff_outlasts_the_writes_of_its_votes() {
    /// These disks do not yet count as slow, which would disqualify the target. But the two fsyncs
    /// in a row outlast the election timeout.
    const FSYNC_MS: u64 = FAILURE_TIMEOUT_MS * 4 / 5;

    let mut world = slow_cluster(FSYNC_MS).await;
    let term = world.nodes[0].app.status.term;

    // The leader steps down for the handoff, which ends its epoch without a result.
    assert_eq!(world.hand_off(2).await, None);
    world.until(|world| world.leader().is_some()).await;
    assert_eq!(world.leader(), Some(2));
    assert_eq!(world.nodes[2].app.status.term, term + 1);
}

/// A stopping leader keeps sending heartbeats until it finds a successor. If it refused slow ones,
/// no other node would ever lead.
#[tokio::test(start_paused = true)]
async fn stopping_leader_hands_off_to_a_slow_node() {
    let mut world = slow_cluster(SLOW_FSYNC_MS).await;
    world.commit(NEW_COMMITS).await;
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.has_leader_other_than(0)).await;
}

/// An addition or a removal must not fail because its commits outlast the failure timeout.
#[tokio::test(start_paused = true)]
async fn membership_changes_outlast_slow_commits() {
    let mut world = slow_cluster(SLOW_FSYNC_MS).await;

    world.add_node();
    world.nodes[3]
        .files
        .set_fsync_time(Duration::from_millis(SLOW_FSYNC_MS));
    world.start(3);
    world.add(0, 3).await.unwrap();
    world
        .until(|world| world.nodes[0].app.status.voters() == 4)
        .await;

    world.remove(0, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_member_is_listed_only_once_committed() {
    let mut world = slow_cluster(SLOW_FSYNC_MS).await;
    let members = |world: &World| world.nodes[0].app.status.members.len();

    // A proposal in flight would delay the start of the change.
    world.nodes[0].app.idle = true;
    world.run_for(DRAIN_MS).await;

    world.add_node();
    world.start(3);
    world.request(0, RaftRequest::Change(MembershipChange::Add("3".into())));

    // The change is in the leader's log, but no fsync of it has ended.
    world.run_for(SLOW_FSYNC_MS * 3 / 4).await;
    assert_eq!(members(&world), 3);

    world.until(|world| members(world) == 4).await;
}

#[tokio::test(start_paused = true)]
async fn probes_continue_while_a_vote_hangs() {
    let mut world = fast_cluster().await;

    // Node 2 sends no probes, so it is reachable only while it answers them.
    world.kill(2).await;
    lock(&world.network).dial_times.insert(2, FOREVER);
    world.start(2);
    world.run_for(PROPAGATION_MS).await;

    // Node 1 requests its vote on the probe connection, and the write of that vote hangs.
    world.nodes[2].files.set_fsync_time(FOREVER);
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.leader() == Some(1)).await;

    // If the probes had stopped, the last one would expire within this time.
    const SAMPLE_MS: u64 = 100;
    for _ in 0..2 * PROBE_VALIDITY_MS / SAMPLE_MS {
        world.run_for(SAMPLE_MS).await;
        assert!(world.nodes[1].app.status.members[2].is_reachable);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn snapshot_is_sent_once_however_long_its_write_takes() {
    /// The network's `IDLE_TIMEOUT`, which limits how long a node works on any other call.
    const CALL_LIMIT_MS: u64 = 120_000;
    /// The snapshot's two fsyncs together outlast that limit.
    const FSYNC_MS: u64 = CALL_LIMIT_MS / 2 + 10_000;
    /// A node compacts its log after about ten entries.
    const MISSED_ENTRIES: usize = 50;
    /// A generous margin for the others to finish their compactions.
    const COMPACTION_MS: u64 = 5000;
    /// A generous margin for all chunks to arrive.
    const TRANSFER_MS: u64 = 10_000;

    let mut world = World::running(3, 0).await;

    // Node 2 misses several compactions, and so needs a snapshot.
    world.kill(2).await;
    world.commit(MISSED_ENTRIES).await;
    world.nodes[0].app.idle = true;
    world.run_for(COMPACTION_MS).await;

    // It receives the snapshot, and begins to write it.
    world.nodes[2]
        .files
        .set_fsync_time(Duration::from_millis(FSYNC_MS));
    world.start(2);
    world.run_for(TRANSFER_MS).await;
    let chunks_sent = lock(&world.network).chunks_sent;
    assert!(chunks_sent > 0);

    // Wait for the limit to pass, in thirds, which are shorter than the world's deadline.
    for _ in 0..3 {
        world.run_for(CALL_LIMIT_MS / 3).await;
    }
    assert_eq!(lock(&world.network).chunks_sent, chunks_sent);
}
