//! Clusters that lose power. [`World`] checks that no committed entry is lost.

use super::disk::MemoryDisk;
use super::durability::Durable;
use super::world::{
    COMPACTION_BYTES, FOREVER, IN_FLIGHT_ENTRIES, Node, TestHost, World, empty_files, simulate,
};
use crate::Storage;
use crate::files::LOG;
use crate::node::RaftNode;
use crate::types::{Vote, lock};
use fairlock_engine::raft::{MembershipChange, RaftRequest};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Longer than a round trip, which takes less than 100 ms. So an acknowledgement that is sent too
/// early arrives before the fsync ends.
const FSYNC_MILLIS: u64 = 120;

/// Returns a running cluster whose fsyncs take [`FSYNC_MILLIS`].
async fn cluster(size: usize) -> World {
    let world = World::running(size, 0).await;
    for node in &world.nodes {
        node.files
            .set_fsync_time(Duration::from_millis(FSYNC_MILLIS));
    }
    world
}

fn durable(world: &World, index: usize) -> Durable {
    Durable::read(&world.nodes[index].files).unwrap()
}

/// Returns once node 2 needs a snapshot and has received a chunk of it.
async fn begin_snapshot_transfer(world: &mut World) {
    // The leader commits an entry that node 2 lacks, and then purges it.
    world.kill(2).await;
    world.commit(IN_FLIGHT_ENTRIES + 1).await;
    let missing = world.nodes[0].app.status.commit_index;
    let is_purged = |world: &World| {
        let purged = durable(world, 0).log.purged;
        purged.is_some_and(|last| last.index > missing)
    };
    world.until(is_purged).await;

    // Without new entries, node 2 can catch up completely.
    world.nodes[0].app.idle = true;
    lock(&world.network).chunks_sent = 0;
    world.start(2);
    world
        .until(|world| lock(&world.network).chunks_sent > 0)
        .await;
}

fn has_caught_up(world: &World) -> bool {
    world.nodes[2].app.list == world.committed
}

// In the next three tests, the world checks each acknowledgement. See `durability.rs`.

#[tokio::test(start_paused = true)]
async fn acknowledged_vote_is_durable() {
    let mut world = cluster(3).await;
    world.cut_power([0]).await;
    world.until(|world| world.leader().is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_append_is_durable() {
    // A single node acknowledges only to its application.
    for size in [3, 1] {
        let mut world = cluster(size).await;
        world.commit(5).await;
        world.cut_power(0..size).await;
        world.start_all();
        world.commit(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_snapshot_is_durable() {
    let mut world = cluster(3).await;
    begin_snapshot_transfer(&mut world).await;
    world.until(has_caught_up).await;
}

/// Replays an operation many times, and cuts power one fsync later each time, until the operation
/// ends first. Does that to each node, and to all of them. The cluster must recover every time.
fn cut_power_throughout(begin: impl AsyncFn(&mut World), has_ended: impl Fn(&World) -> bool) {
    /// A generous limit on the duration of an operation.
    const MAX_FSYNCS: u64 = 100;

    for victims in [0..1, 1..2, 2..3, 0..3] {
        let mut fsyncs = 0;
        loop {
            println!("nodes {victims:?} lose power after the time of {fsyncs} fsyncs");
            let mut had_ended = false;
            simulate(async {
                let mut world = cluster(3).await;
                begin(&mut world).await;
                world.run_for(fsyncs * FSYNC_MILLIS).await;
                had_ended = has_ended(&world);

                // Otherwise every write would end at the same point.
                world.rng.seed(fsyncs);
                world.cut_power(victims.clone()).await;
                recover(&mut world).await;
            });

            if had_ended {
                break;
            }
            fsyncs += 1;
            assert!(fsyncs < MAX_FSYNCS, "the operation does not end");
        }

        // `fsyncs` also counts the interrupted runs. The first of those had no time to progress.
        assert!(fsyncs > 1, "the operation was not interrupted");
    }
}

/// Restarts the stopped nodes, and waits until every member has applied a new commit.
async fn recover(world: &mut World) {
    for index in 0..world.nodes.len() {
        // The operation may have stopped the proposals.
        world.nodes[index].app.idle = false;
        world.start(index);
    }

    let length = world.committed.len() + IN_FLIGHT_ENTRIES;
    let has_recovered = |world: &World| {
        world.leader().is_some_and(|leader| {
            let members = world.nodes[leader].app.status.members.iter();
            let mut indexes = members.map(|member| member.address.parse::<usize>().unwrap());
            indexes.all(|index| world.nodes[index].app.list.len() > length)
        })
    };
    world.until(has_recovered).await;
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn cluster_survives_power_loss_during_election() {
    cut_power_throughout(
        async |world| world.kill(0).await,
        |world| world.leader().is_some(),
    );
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn cluster_survives_power_loss_during_handoff() {
    cut_power_throughout(
        async |world| world.request(0, RaftRequest::Leave),
        |world| world.has_leader_other_than(0),
    );
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn cluster_survives_power_loss_during_addition_of_member() {
    let begin = async |world: &mut World| {
        world.remove(0, 2).await.unwrap();
        world.request(0, RaftRequest::Change(MembershipChange::Add("2".into())));
    };
    cut_power_throughout(begin, |world| world.nodes[0].app.status.voters() == 3);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn cluster_survives_power_loss_during_removal_of_leader() {
    let begin = async |world: &mut World| {
        world.request(0, RaftRequest::Change(MembershipChange::Remove("0".into())));
    };
    cut_power_throughout(begin, |world| world.has_leader_other_than(0));
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn cluster_survives_power_loss_during_snapshot_transfer() {
    cut_power_throughout(begin_snapshot_transfer, |world| {
        let disk = durable(world, 2);
        has_caught_up(world) && disk.log.purged >= durable(world, 0).log.purged
    });
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn cluster_survives_power_loss_during_compaction_and_purge() {
    const BYTES: usize = COMPACTION_BYTES + 1000;

    let has_entry = |node: &Node| node.files.files()[LOG].len() > BYTES;
    let begin = async |world: &mut World| {
        // This entry triggers a compaction, and is too large to be retained.
        world.nodes[0].app.padding = BYTES;
        world.until(|world| world.nodes.iter().all(has_entry)).await;
    };
    cut_power_throughout(begin, |world| !world.nodes.iter().any(has_entry));
}

/// Starts a node without peers, which only answers the test's calls.
async fn start_alone(disk: Arc<MemoryDisk>) -> RaftNode {
    let config = World::new(1, 0).config(0);
    let storage = Storage::open_disk(disk, &config.address, 1).unwrap();
    let host = Arc::new(TestHost::default());
    let (updates, _) = mpsc::channel(1);
    RaftNode::start(config, storage, host, updates)
        .await
        .unwrap()
}

async fn accepts_candidate(node: &RaftNode, term: u64, id: u64) -> bool {
    let request = VoteRequest::new(Vote::new(term, id), None);
    node.raft.vote(request).await.unwrap().vote_granted
}

async fn accepts_leader(node: &RaftNode, term: u64, id: u64) -> bool {
    let heartbeat = AppendEntriesRequest {
        vote: Vote::new_committed(term, id),
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    };
    node.raft.append_entries(heartbeat).await.unwrap().is_ok()
}

/// A node fsyncs its vote for a candidate. When the candidate wins, the node *marks* that vote as
/// committed, but defers this write until its next append.
#[tokio::test(start_paused = true)]
async fn losing_the_deferred_mark_is_safe_for_a_voter() {
    const TERM: u64 = 5;
    const WINNER: u64 = 5;

    let disk = empty_files();
    let node = start_alone(disk.clone()).await;

    // A candidate wins. The disk has the vote, but not the mark.
    assert!(accepts_candidate(&node, TERM, WINNER).await);
    assert!(accepts_leader(&node, TERM, WINNER).await);
    assert_eq!(
        Durable::read(&disk).unwrap().log.vote,
        Some(Vote::new(TERM, WINNER))
    );

    // After a power loss, try the terms and the IDs below, at and above the winner's.
    for term in TERM - 1..=TERM + 1 {
        for id in WINNER - 1..=WINNER + 1 {
            // The node accepts the winner, and otherwise only votes that the mark would not reject.
            let mark = Vote::new_committed(TERM, WINNER);
            let expected = (term, id) == (TERM, WINNER) || Vote::new(term, id) > mark;

            let node = start_alone(disk.synced_copy()).await;
            let accepted = accepts_candidate(&node, term, id).await;
            assert_eq!(accepted, expected, "{term}, {id}");

            let node = start_alone(disk.synced_copy()).await;
            let accepted = accepts_leader(&node, term, id).await;
            assert_eq!(accepted, expected, "{term}, {id}");
        }
    }
}

/// Fails if an update of openraft lets a restarted node resume its term, either from its own vote
/// or from the marked vote in a peer's response.
#[tokio::test(start_paused = true)]
async fn losing_the_deferred_mark_is_safe_for_the_winner() {
    let mut world = cluster(3).await;
    let status = &world.nodes[0].app.status;
    let term = status.term + 1;
    let vote = Some(Vote::new(term, status.members[1].id));

    // Node 1 becomes the successor, and stores its vote for itself.
    world.request(0, RaftRequest::Leave);
    world
        .until(|world| durable(world, 1).log.vote == vote)
        .await;

    // Node 1 commits through its followers, but stores neither the mark nor its own entries.
    world.nodes[1].files.set_fsync_time(FOREVER);
    world.commit(2).await;
    assert_eq!(world.leader(), Some(1));

    // All nodes lose power, and node 1 loses everything that it has not fsynced.
    let disk = world.nodes[1].files.synced_copy();
    world.cut_power(0..3).await;
    world.nodes[1].files = disk;
    assert_eq!(durable(&world, 1).log.vote, vote);

    world.start(1);
    world.start(2);
    world.settle(1, 2).await;
    // In the same term, it would reuse the IDs of the entries that it has lost.
    assert!(world.nodes[1].app.status.term > term);
}
