//! Detecting failed nodes, replacing a leader only if it has failed, and electing its successor.

use crate::tests::world::{
    FAILURE_TIMEOUT_MS, FOREVER, HUGE_ENTRY_BYTES, PREEMPT_DELAY_MS, PROBES_EXPIRED_MS,
    PROPAGATION_MS, Packet, SEVERAL_ELECTIONS_MS, UNFIT_AFTER_MS, World,
};
use crate::types::lock;
use fairlock_engine::raft::RaftRequest;
use fairlock_protocol::MemberHealth;
use std::time::Duration;
use tokio::time::Instant;

/// A leader resigns if a commit takes this long although its heartbeats succeed.
const COMMIT_TIMEOUT_MS: u64 = 10 * FAILURE_TIMEOUT_MS;
/// A resigning leader sends no heartbeats for up to this long, so that another can be elected.
const RESIGN_TIMEOUT_MS: u64 = 4 * FAILURE_TIMEOUT_MS;
/// A node declines to lead for this long after its first failure as the leader.
const FIRST_BACKOFF_MS: u64 = 4 * FAILURE_TIMEOUT_MS;
/// A margin for the time between a timeout and the moment at which a test observes its effect.
const MARGIN_MS: u64 = 200;

#[tokio::test(start_paused = true)]
async fn dial_failure_is_reported_only_while_the_peer_runs() {
    /// How long dials must fail before that is reported.
    const REPORT_DELAY_MS: u64 = 5 * FAILURE_TIMEOUT_MS;

    let mut world = World::running(3, 0).await;
    for node in &mut world.nodes {
        node.app.idle = true;
    }
    let count = |world: &World| world.nodes[0].app.status.dial_failures.len();

    // The dials of node 0 time out from now on. That is expected while the peer is down.
    world.kill(2).await;
    lock(&world.network).dial_times.insert(0, FOREVER);
    world.run_for(2 * REPORT_DELAY_MS).await;
    assert_eq!(count(&world), 0);

    // Once it runs, the failure is reported after the delay.
    world.start(2);
    world.run_for(REPORT_DELAY_MS - FAILURE_TIMEOUT_MS).await;
    assert_eq!(count(&world), 0);
    world.until(|world| count(world) == 1).await;

    // The report ends when the peer stops again.
    world.kill(2).await;
    world.until(|world| count(world) == 0).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_discards_proposals() {
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch.unwrap();

    // The leader steps down after the failure timeout, and keeps only committed changes.
    world.isolate(0);
    world.run_for(FAILURE_TIMEOUT_MS + MARGIN_MS).await;
    assert_eq!(world.nodes[0].app.epoch, None);
    assert!(world.committed.starts_with(&world.nodes[0].app.list));

    world.settle(1, 2).await;
    world.heal();
    world.settle(0, 3).await;

    // A proposal from the old epoch is ignored. The world would panic if it were applied, because
    // it extends an empty list.
    let data = "\0\0".into();
    world.request(0, RaftRequest::Propose { epoch, data });
    world.settle(0, 3).await;
}

/// Its heartbeats still arrive, and would keep the followers from electing another leader.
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

    // The requests of node 0 are lost, but it still answers those of its peers.
    lock(&world.network).filter = Some(|packet| packet.is_request);
    world.until(|world| world.leader() == Some(1)).await;

    // Node 0 does not preempt its successor, long after it otherwise would.
    let epoch = world.nodes[1].app.epoch;
    world.run_for(FIRST_BACKOFF_MS + 3 * PREEMPT_DELAY_MS).await;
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
    // Probes reveal that large packets are lost. If only huge ones are, the commit must time out.
    let cases = [
        (Packet::is_large as fn(_) -> _, UNFIT_AFTER_MS),
        (Packet::is_huge, COMMIT_TIMEOUT_MS),
    ];
    for (filter, detection_ms) in cases {
        let mut world = World::running(3, 0).await;

        lock(&world.network).filter = Some(filter);
        world.nodes[0].app.padding = HUGE_ENTRY_BYTES;
        let took = world
            .millis_until(|world| world.has_leader_other_than(0))
            .await;
        assert!(took < detection_ms + RESIGN_TIMEOUT_MS, "{took} ms");

        // Node 0 backs off, and only then does its preemption delay begin. The bound is one failure
        // timeout less than their sum, because the backoff may have begun already.
        let earliest_ms = FIRST_BACKOFF_MS + PREEMPT_DELAY_MS - FAILURE_TIMEOUT_MS;
        world.heal();
        let start = Instant::now();
        world.settle(0, 3).await;
        let took = start.elapsed();
        assert!(took >= Duration::from_millis(earliest_ms), "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn stalled_leader_is_replaced() {
    for (seed, idle) in [(0, false), (1, true), (2, false), (3, true)] {
        let mut world = World::running(3, seed).await;
        world.nodes[0].app.idle = idle;
        world.run_for(PROPAGATION_MS).await;

        // `World::leader` skips a stalled node, so this waits for a successor.
        world.nodes[0].app.stalled = true;
        let took = world.millis_until(|world| world.leader().is_some()).await;
        // The watchdog and one election take about three failure timeouts. The rest allows for
        // split votes, because the latencies are far above those of a real network.
        assert!(took < 7 * FAILURE_TIMEOUT_MS, "{took} ms");

        // Node 0 does not preempt its successor for as long as it is stalled.
        world.settle(1, 2).await;
        let epoch = world.nodes[1].app.epoch;
        world.run_for(10 * PREEMPT_DELAY_MS).await;
        assert_eq!(world.nodes[1].app.epoch, epoch);

        world.nodes[0].app.stalled = false;
        world.settle(0, 3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn idle_leader_and_stalled_only_voter_keep_their_epoch() {
    // No other node could replace the only voter, and a lack of proposals is no commit timeout.
    for (size, stalled) in [(1, true), (3, false)] {
        let mut world = World::running(size, 0).await;
        let epoch = world.nodes[0].app.epoch;

        world.nodes[0].app.idle = true;
        world.nodes[0].app.stalled = stalled;
        world.run_for(2 * COMMIT_TIMEOUT_MS).await;
        world.nodes[0].app.stalled = false;
        world.run_for(PROPAGATION_MS).await;

        assert_eq!(world.nodes[0].app.epoch, epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn resigned_leader_of_two_nodes_leads_again_after_the_network_heals() {
    let mut world = World::running(2, 0).await;

    // The leader's next entry is too large to pass.
    lock(&world.network).filter = Some(Packet::is_huge);
    world.nodes[0].app.padding = HUGE_ENTRY_BYTES;
    world.until(|world| world.leader().is_none()).await;

    // Node 1 lacks that entry, so it cannot win. Wait until the resignation is long over.
    world.run_for(RESIGN_TIMEOUT_MS * 5 / 2).await;
    world.heal();
    world.settle(0, 2).await;
}

/// The leader still sends heartbeats at intervals, which must not count as a sign of a quorum.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn follower_of_minority_leader_has_no_quorum() {
    /// Covers several of those intervals, which are two failure timeouts long.
    const OBSERVATION_MS: u64 = 10 * FAILURE_TIMEOUT_MS;
    /// A heartbeat counts for one failure timeout, so the samples cannot miss its effect.
    const SAMPLE_MS: u64 = FAILURE_TIMEOUT_MS / 5;

    let mut world = World::running(5, 0).await;
    for index in 2..5 {
        world.kill(index).await;
    }
    world.run_for(PROBES_EXPIRED_MS).await;

    for _ in 0..OBSERVATION_MS / SAMPLE_MS {
        world.run_for(SAMPLE_MS).await;
        let status = &world.nodes[1].app.status;
        assert!(!status.has_quorum && status.leader.is_none());
    }
}

/// Without pre-votes, the isolated node would raise its term, and end the leader's on its return.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn returning_node_does_not_disrupt() {
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch;

    world.isolate(2);
    world.run_for(SEVERAL_ELECTIONS_MS).await;
    assert!(!world.nodes[2].app.status.has_quorum);

    world.heal();
    world.settle(0, 3).await;
    assert_eq!(world.nodes[0].app.epoch, epoch);
}

#[tokio::test(start_paused = true)]
async fn overloaded_node_leads_only_if_no_other_can() {
    let mut world = World::running(3, 0).await;

    // Node 2 wins the failover, and node 1 does not preempt it while overloaded.
    world.request(1, RaftRequest::Overloaded(true));
    world.kill(0).await;
    world.until(|world| world.leader().is_some()).await;
    world.run_for(PREEMPT_DELAY_MS + PROPAGATION_MS).await;
    assert_eq!(world.leader(), Some(2));

    // Without the overload, the priorities apply again.
    world.request(1, RaftRequest::Overloaded(false));
    world.settle(1, 2).await;

    world.start(0);
    world.settle(0, 3).await;

    // If both survivors are overloaded, one of them still leads.
    world.request(1, RaftRequest::Overloaded(true));
    world.request(2, RaftRequest::Overloaded(true));
    world.kill(0).await;
    let took = world.millis_until(|world| world.leader().is_some()).await;
    // They yield for two failure timeouts, while an ordinary election starts within 1.5.
    assert!(took > 2 * FAILURE_TIMEOUT_MS - MARGIN_MS, "{took} ms");
}
