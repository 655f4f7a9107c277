//! Detecting failed nodes, and replacing a leader only if it has failed.

use crate::tests::world::{Packet, World};
use crate::types::lock;
use fairlock_engine::raft::RaftRequest;
use fairlock_protocol::MemberHealth;
use std::time::Duration;
use tokio::time::Instant;

#[tokio::test(start_paused = true)]
async fn dial_failure_is_reported_only_while_the_peer_runs() {
    let mut world = World::running(3, 0).await;
    for node in &mut world.nodes {
        node.app.idle = true;
    }
    let count = |world: &World| world.nodes[0].app.status.dial_failures.len();

    // A peer that is down is expected to be unreachable.
    world.kill(2).await;
    lock(&world.network)
        .dial_times
        .insert(0, Duration::from_secs(60));
    world.run_for(10_000).await;
    assert_eq!(count(&world), 0);

    // Once it runs, the failure is reported after a delay.
    world.start(2);
    world.run_for(4000).await;
    assert_eq!(count(&world), 0);
    world.until(|world| count(world) == 1).await;

    world.kill(2).await;
    world.until(|world| count(world) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_discards_proposals() {
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch.unwrap();

    // The leader steps down after the failure timeout of 1 s.
    world.isolate(0);
    world.run_for(1200).await;
    assert_eq!(world.nodes[0].app.epoch, None);
    assert!(world.committed.starts_with(&world.nodes[0].app.list));

    world.settle(1, 2).await;
    world.heal();
    world.settle(0, 3).await;

    // A proposal from the old epoch is ignored.
    let data = "\0\0".into();
    world.request(0, RaftRequest::Propose { epoch, data });
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_receive_is_replaced() {
    let mut world = World::running(3, 0).await;
    lock(&world.network).cut.extend([(1, 0), (2, 0)]);
    world.settle(1, 2).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn node_that_cannot_dial_is_unhealthy_and_never_chosen() {
    let mut world = World::running(3, 0).await;

    lock(&world.network).filter = Some(|packet| packet.is_request);
    world.until(|world| world.leader() == Some(1)).await;

    let epoch = world.nodes[1].app.epoch;
    world.run_for(10_000).await;
    assert_eq!(world.nodes[1].app.epoch, epoch);

    let health = world.nodes[1].app.status.members[0].health;
    assert_eq!(health, Some(MemberHealth::Isolated));
    let status = &world.nodes[0].app.status;
    assert!(status.fault.is_some() && status.leader.is_some());

    world.heal();
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn leader_that_cannot_commit_resigns() {
    // Probes detect the first filter, but not the second. The leader must resign within 8 s and
    // 14 s, respectively.
    let filters: [fn(Packet) -> bool; 2] = [Packet::is_large, Packet::is_huge];
    for (filter, limit) in filters.into_iter().zip([8, 14]) {
        let mut world = World::running(3, 0).await;

        lock(&world.network).filter = Some(filter);
        world.nodes[0].app.padding = 10_000;
        let start = Instant::now();
        world.until(|world| world.leader() > Some(0)).await;
        assert!(start.elapsed().as_secs() < limit, "{:?}", start.elapsed());

        // The node backs off before it leads again.
        world.heal();
        let start = Instant::now();
        world.settle(0, 3).await;
        assert!(start.elapsed().as_secs() >= 5, "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn stalled_leader_is_replaced() {
    for seed in 0..4 {
        let idle = seed % 2 == 1;
        let mut world = World::running(3, seed).await;
        world.nodes[0].app.idle = idle;
        world.run_for(1000).await;

        world.nodes[0].app.stalled = true;
        let start = Instant::now();
        world.until(|world| world.leader().is_some()).await;
        // Votes can split, because the latencies are far above those of a real network.
        assert!(start.elapsed().as_secs() < 7, "{:?}", start.elapsed());

        world.settle(1, 2).await;
        let epoch = world.nodes[1].app.epoch;
        world.run_for(20_000).await;
        assert_eq!(world.nodes[1].app.epoch, epoch);

        world.nodes[0].app.stalled = false;
        world.settle(0, 3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn idle_leader_and_stalled_only_voter_keep_their_epoch() {
    for size in [1, 3] {
        let mut world = World::running(size, 0).await;
        let epoch = world.nodes[0].app.epoch;

        world.nodes[0].app.idle = true;
        world.nodes[0].app.stalled = size == 1;
        world.run_for(20_000).await;
        world.nodes[0].app.stalled = false;
        world.run_for(1000).await;

        assert_eq!(world.nodes[0].app.epoch, epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn resigned_leader_resumes_if_no_other_can_win() {
    let mut world = World::running(2, 0).await;

    // The leader's next entry is too large to pass.
    lock(&world.network).filter = Some(Packet::is_huge);
    world.nodes[0].app.padding = 10_000;
    world.until(|world| world.leader().is_none()).await;

    world.run_for(10_000).await;
    world.heal();
    world.settle(0, 2).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn follower_of_minority_leader_has_no_quorum() {
    let mut world = World::running(5, 0).await;
    for index in 2..5 {
        world.kill(index).await;
    }

    world.run_for(3000).await;
    for _ in 0..50 {
        world.run_for(200).await;
        let status = &world.nodes[1].app.status;
        assert!(!status.has_quorum && status.leader.is_none());
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn returning_node_does_not_disrupt() {
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch;

    world.isolate(2);
    world.run_for(5000).await;
    assert!(!world.nodes[2].app.status.has_quorum);

    world.heal();
    world.settle(0, 3).await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}

#[tokio::test(start_paused = true)]
async fn overloaded_node_leads_only_if_no_other_can() {
    let mut world = World::running(3, 0).await;

    world.request(1, RaftRequest::Overloaded(true));
    world.kill(0).await;
    world.until(|world| world.leader().is_some()).await;
    world.run_for(3000).await;
    assert_eq!(world.leader(), Some(2));

    world.request(1, RaftRequest::Overloaded(false));
    world.settle(1, 2).await;

    world.start(0);
    world.settle(0, 3).await;

    // If both survivors are overloaded, one of them still leads.
    world.request(1, RaftRequest::Overloaded(true));
    world.request(2, RaftRequest::Overloaded(true));
    world.kill(0).await;
    let start = Instant::now();
    world.until(|world| world.leader().is_some()).await;
    // Later than an ordinary election.
    assert!(start.elapsed().as_millis() > 1800, "{:?}", start.elapsed());
}
