//! Forming a cluster, and adding and removing members.

use crate::Storage;
use crate::storage::Write;
use crate::tests::world::{
    FAILURE_TIMEOUT_MS, PROPAGATION_MS, SEVERAL_ELECTIONS_MS, World, empty_files,
};
use crate::types::ClusterIdentity;
use fairlock_engine::cluster::ChangeError;
use fairlock_engine::raft::{MembershipChange, RaftRequest};
use fairlock_protocol::MemberHealth;

fn assert_refused(result: Result<(), ChangeError>, text: &str) {
    let refused = matches!(&result, Err(ChangeError::Refused(reason)) if reason.contains(text));
    assert!(refused, "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn bootstrap_needs_every_peer() {
    let mut world = World::new(3, 0);
    world.start(0);
    world.start(1);
    world.run_for(SEVERAL_ELECTIONS_MS).await;
    assert_eq!(world.leader(), None);

    world.start(2);
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn cluster_grows_from_one_node_and_shrinks_to_one() {
    let mut world = World::running(1, 0).await;

    for index in 1..3 {
        world.add_node();
        world.start(index);
        // A retry succeeds, too.
        for _ in 0..2 {
            world.add(0, index).await.unwrap();
        }
        world.settle(0, index + 1).await;
    }

    // Each leader removes itself, until one node is left.
    world.remove(0, 0).await.unwrap();
    world.settle(1, 2).await;
    world.remove(1, 1).await.unwrap();
    world.settle(2, 1).await;

    // The last voter cannot be removed.
    assert_refused(world.remove(2, 2).await, "quorum");
}

/// The leader reports a new voter only once the other members can elect a leader with it.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn reported_voter_can_replace_the_leader() {
    // The seed determines the latencies, and so the order in which the nodes learn of the change.
    for seed in 0..4 {
        let mut world = World::running(2, seed).await;

        world.add_node();
        world.start(2);
        world.add(0, 2).await.unwrap();
        assert_eq!(world.nodes[0].app.status.members.len(), 3);

        world
            .until(|world| world.nodes[0].app.status.voters() == 3)
            .await;

        world.kill(0).await;
        world.until(|world| world.leader().is_some()).await;
    }
}

/// Two of four voters can commit nothing, so the number must come from the stored state.
#[tokio::test(start_paused = true)]
async fn restart_without_a_quorum_reports_the_latest_voters() {
    let mut world = World::running(3, 0).await;
    world.add_node();
    world.start(3);
    world.add(0, 3).await.unwrap();
    world.settle(0, 4).await;

    world.kill_all().await;
    world.start(0);
    world.start(1);
    world.run_for(SEVERAL_ELECTIONS_MS).await;
    assert_eq!(world.nodes[0].app.status.voters(), 4);
}

#[tokio::test(start_paused = true)]
async fn removed_follower_is_notified() {
    let mut world = World::running(4, 0).await;
    let is_notified = |world: &World| {
        let status = &world.nodes[3].app.status;
        status.needs_membership && status.members.len() == 3
    };

    for while_down in [false, true] {
        if while_down {
            world.kill(3).await;
        }

        // A retry succeeds, too.
        for _ in 0..2 {
            world.remove(0, 3).await.unwrap();
        }

        // This has no effect if the node is still running.
        world.start(3);
        world.until(is_notified).await;

        world.add(0, 3).await.unwrap();
        world.settle(0, 4).await;
        assert!(!world.nodes[3].app.status.needs_membership);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn removed_leader_without_successor_begins_no_epoch() {
    /// A removed leader steps down after one failure timeout. The rest is a margin.
    const OBSERVATION_MS: u64 = 3 * FAILURE_TIMEOUT_MS;

    // The follower must leave during the removal, which the latencies of only some seeds allow.
    for seed in 0..6 {
        let mut world = World::running(2, seed).await;
        world.nodes[0].app.idle = true;
        world.run_for(PROPAGATION_MS).await;

        let app = &world.nodes[0].app;
        let epochs = app.epochs;
        let index = app.status.commit_index;

        // The leader removes itself, and the first entry of that change commits.
        world.request(0, RaftRequest::Change(MembershipChange::Remove("0".into())));
        world
            .until(|world| world.nodes[0].app.status.commit_index > index)
            .await;

        // The only possible successor begins to stop.
        world.request(1, RaftRequest::Leave);
        world.run_for(OBSERVATION_MS).await;

        let app = &world.nodes[0].app;
        assert_eq!(app.epoch, None);
        assert_eq!(app.epochs, epochs);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_disk_cannot_vote_until_added() {
    let mut world = World::running(3, 0).await;
    world.kill(2).await;
    world.settle(0, 2).await;

    // Node 0 loses its disk. If it could vote, it would elect node 2, which lacks recent entries.
    world.kill(0).await;
    world.kill(1).await;

    world.nodes[0].files = empty_files();
    world.start(0);
    world.start(2);
    world.run_for(SEVERAL_ELECTIONS_MS).await;
    assert_eq!(world.leader(), None);

    // The two nodes that have kept their disks elect a leader, and leave node 0 out.
    world.start(1);
    world.settle(1, 2).await;
    assert_eq!(world.nodes[0].app.status.members, []);

    // Node 0 replaces its former self, and keeps that member's priority.
    world.add(1, 0).await.unwrap();
    world.settle(0, 3).await;
    assert_eq!(world.nodes[0].app.status.members.len(), 3);
}

/// Adds a node that does not apply its log, and so cannot catch up.
async fn add_busy_node(world: &mut World) -> Result<(), ChangeError> {
    let index = world.nodes.len();
    world.add_node();
    world.start(index);
    world.nodes[index].app.busy = true;
    world.add(0, index).await
}

#[tokio::test(start_paused = true)]
async fn new_member_is_a_learner_until_it_has_caught_up() {
    /// A member's health reflects the last failure timeout, and the probes take time to report it.
    const HEALTH_DELAY_MS: u64 = FAILURE_TIMEOUT_MS + PROPAGATION_MS;

    let mut world = World::running(1, 0).await;
    let member = |world: &World| world.nodes[0].app.status.members[1].clone();

    add_busy_node(&mut world).await.unwrap();
    world.run_for(HEALTH_DELAY_MS).await;
    assert!(!member(&world).is_voter());
    assert_eq!(member(&world).health, Some(MemberHealth::Lagging));

    world.kill(1).await;
    world.run_for(HEALTH_DELAY_MS).await;
    assert!(!member(&world).is_voter());
    assert_eq!(member(&world).health, Some(MemberHealth::Unreachable));

    world.start(1);
    world.settle(0, 2).await;
}

#[tokio::test(start_paused = true)]
async fn refuses_seventeenth_member() {
    const MAX_MEMBERS: usize = 16;

    let mut world = World::running(1, 0).await;
    world.nodes[0].app.idle = true;

    // The new members stay learners, so the quorum does not need them and they can be stopped.
    for index in 1..MAX_MEMBERS {
        add_busy_node(&mut world).await.unwrap();
        world.kill(index).await;
    }

    assert_refused(add_busy_node(&mut world).await, "already has 16 members");
}

#[tokio::test(start_paused = true)]
async fn refuses_unsafe_changes() {
    let mut world = World::running(3, 0).await;
    world.kill(2).await;

    // Node 3 belongs to another cluster.
    world.add_node();
    let member_id = 3;
    let mut storage = Storage::open_disk(world.nodes[3].files.clone(), "3", member_id).unwrap();
    let cluster = Write::Cluster(ClusterIdentity::new(7));
    storage.writer.append(&[cluster]).unwrap();
    world.start(3);

    // Node 2 is down, so the quorum needs node 1.
    assert_refused(world.remove(0, 1).await, "would lose the quorum");

    // There is no node 9.
    assert_refused(world.add(0, 9).await, "cannot reach");

    assert_refused(world.add(0, 3).await, "another cluster");
}
