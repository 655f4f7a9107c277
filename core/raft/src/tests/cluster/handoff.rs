//! Handoffs and preemption, and the choice of a successor.
//!
//! [`World::hand_off`] returns `None` if the leader's epoch ends first, as it does on success.

use crate::tests::world::{
    FAILURE_TIMEOUT_MS, FOREVER, HANDOFF_MS, MIN_ELECTION_DELAY_MS, PREEMPT_DELAY_MS,
    PROPAGATION_MS, Packet, World,
};
use crate::types::lock;
use fairlock_engine::raft::RaftRequest;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn first_node_preempts_after_the_delay_unless_disabled() {
    const DELAY_MS: u64 = 3000;

    for (delay, final_leader) in [(Some(DELAY_MS), 0), (None, 1)] {
        let mut world = World::new(2, 0);
        world.preempt_delay = delay.map(Duration::from_millis);
        world.start(0);
        world.start(1);
        world.settle(0, 2).await;

        world.request(0, RaftRequest::Leave);
        world.settle(1, 2).await;

        // Node 0 restarts. The checks are at two thirds of the delay, and at twice the delay.
        world.kill(0).await;
        world.start(0);
        world.run_for(DELAY_MS * 2 / 3).await;
        assert_eq!(world.leader(), Some(1));

        world.run_for(DELAY_MS * 4 / 3).await;
        assert_eq!(world.leader(), Some(final_leader));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn first_node_that_keeps_failing_stops_preempting() {
    /// The preemption delay doubles with each failure after the first. This uptime outlasts it
    /// after one or two failures, but not after three.
    const UPTIME_MS: u64 = 4 * PREEMPT_DELAY_MS - 500;
    /// Usually enough for a failover.
    const DOWNTIME_MS: u64 = 2 * MIN_ELECTION_DELAY_MS;
    const FAILURES: usize = 6;

    for crashes in [false, true] {
        let mut world = World::running(3, 0).await;

        let mut failovers = 0;
        for _ in 0..FAILURES {
            failovers += usize::from(world.leader() == Some(0));
            if crashes {
                world.kill(0).await;
            } else {
                world.isolate(0);
            }
            world.run_for(DOWNTIME_MS).await;
            world.until(|world| world.has_leader_other_than(0)).await;

            world.heal();
            world.start(0);
            world.run_for(UPTIME_MS).await;
        }

        // Only the first three failures have hit a leader, as `UPTIME_MS` explains.
        assert_eq!(failovers, 3, "crashes: {crashes}");

        // An administrator can still choose it.
        assert_eq!(world.hand_off(0).await, None);
        world.settle(0, 3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn failed_handoffs_back_off_across_leaders() {
    /// Node 0 backs off for 4, 20 and 84 s, so this is too short for a fourth attempt.
    const OBSERVATION_MS: u64 = 90_000;
    const SAMPLE_MS: u64 = 200;

    let mut world = World::running(3, 0).await;
    // Node 0's probes pass, but its heartbeats and vote requests do not. So it loses the
    // leadership, and every handoff to it fails.
    lock(&world.network).filter = Some(Packet::is_small_request);

    // Count the epochs that begin.
    let mut leaders = 0;
    let mut last = world.nodes[0].app.epoch;
    for _ in 0..OBSERVATION_MS / SAMPLE_MS {
        world.run_for(SAMPLE_MS).await;
        let epoch = world.leader().and_then(|node| world.nodes[node].app.epoch);
        leaders += usize::from(epoch > last);
        last = last.max(epoch);
    }

    // The failover and three attempts, each of which node 2 may win and then hand on to node 1.
    assert!((4..=8).contains(&leaders), "{leaders} leaders");

    world.heal();
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn unfit_leader_hands_off() {
    let mut world = World::running(3, 0).await;
    // The leader's probes are lost, which makes it unfit. Small entries still commit.
    lock(&world.network).filter = Some(Packet::is_large);

    // A failover would reset the former leader's application, which a handoff does not.
    world.settle(1, 2).await;
    assert_eq!(world.nodes[0].app.resets, 1, "no reset since the start");
}

#[tokio::test(start_paused = true)]
async fn handoff_skips_leaving_node() {
    let mut world = World::running(3, 0).await;

    world.request(1, RaftRequest::Leave);
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.leader() != Some(0)).await;
    assert_eq!(world.nodes[0].app.status.leader.as_deref(), Some("2"));

    world.settle(2, 3).await;
    assert_eq!(world.nodes[0].app.resets, 1, "no reset since the start");
}

#[tokio::test(start_paused = true)]
async fn handoff_skips_node_that_has_just_stopped() {
    let mut world = World::running(3, 0).await;
    world.kill(1).await;

    world.request(0, RaftRequest::Leave);
    let took = world
        .millis_until(|world| world.nodes[0].app.freezing)
        .await;
    // The leader finds node 1 stopped without waiting for the timeout of its identity check.
    let identify_timeout = FAILURE_TIMEOUT_MS / 2;
    assert!(took < identify_timeout, "{took} ms");

    // Node 2 would also win the election after a failed transfer to node 1, but only later.
    let took = world.millis_until(|world| world.leader() != Some(0)).await;
    assert!(took < HANDOFF_MS, "a failover after {took} ms");
    assert_eq!(world.nodes[0].app.status.leader.as_deref(), Some("2"));
}

#[tokio::test(start_paused = true)]
async fn overloaded_node_is_the_last_choice_of_successor() {
    // If both followers are overloaded, the priority decides again.
    for (overloaded, successor) in [(&[1][..], "2"), (&[1, 2], "1")] {
        let mut world = World::running(3, 0).await;
        for &node in overloaded {
            world.request(node, RaftRequest::Overloaded(true));
        }
        // The leader learns of the overload from the next probes.
        world.run_for(PROPAGATION_MS).await;

        world.request(0, RaftRequest::Leave);
        world.run_for(HANDOFF_MS).await;
        let leader = world.nodes[0].app.status.leader.as_deref();
        assert_eq!(leader, Some(successor));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn stalled_follower_neither_campaigns_nor_receives_a_handoff() {
    async fn assert_one_election_chooses_node_2(world: &mut World, term: u64) {
        world.until(|world| world.leader() == Some(2)).await;
        assert_eq!(world.nodes[2].app.status.term, term + 1);
    }

    // A handoff skips node 1, although it has only just stalled.
    let mut world = World::running(3, 0).await;
    let term = world.nodes[0].app.status.term;
    world.nodes[1].app.stalled = true;
    world.request(0, RaftRequest::Leave);
    assert_one_election_chooses_node_2(&mut world, term).await;
    drop(world);

    // After a crash, node 1 starts no election. The seed determines whose timer expires first.
    for seed in 1..6 {
        let mut world = World::running(3, seed).await;
        let term = world.nodes[0].app.status.term;

        // A stall is detected after about one failure timeout.
        world.nodes[1].app.stalled = true;
        world.run_for(3 * FAILURE_TIMEOUT_MS).await;
        assert!(!world.nodes[0].app.status.members[1].is_synced());

        world.kill(0).await;
        assert_one_election_chooses_node_2(&mut world, term).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn slow_dials_do_not_prevent_a_change_of_leader() {
    let mut world = World::running(3, 0).await;
    // Longer than the timeout of a vote or a transfer, which is half a failure timeout.
    let dial_time = Duration::from_millis(FAILURE_TIMEOUT_MS / 2 + 20);
    let dial_times = (0..3).map(|index| (index, dial_time));
    lock(&world.network).dial_times.extend(dial_times);

    world.kill(0).await;
    world.settle(1, 2).await;

    world.start(0);
    world.settle(0, 3).await;

    world.request(0, RaftRequest::Leave);
    world.settle(1, 3).await;
}

/// After the notice of a transfer, a node starts no election for one failure timeout. A notice from
/// a former leader must not have that effect.
#[tokio::test(start_paused = true)]
async fn stale_transfer_does_not_delay_a_failover() {
    /// From the crash to the release of the notice. Less than `MIN_ELECTION_DELAY_MS`.
    const NOTICE_AFTER_MS: u64 = FAILURE_TIMEOUT_MS - 100;
    /// Just short of the time for which a valid notice would delay the election.
    const ELECTION_WITHIN_MS: u64 = FAILURE_TIMEOUT_MS - 50;

    let mut world = World::running(3, 0).await;
    world.nodes[1].app.idle = true;

    // The transfer to node 1 succeeds, but the notice to node 2 is held back.
    lock(&world.network).cut.insert((0, 2));
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.leader() == Some(1)).await;
    world.run_for(PROPAGATION_MS).await;

    // Node 1 crashes, and node 2 receives the notice shortly before its election is due.
    let term = world.nodes[2].app.status.term;
    world.kill(1).await;
    world.run_for(NOTICE_AFTER_MS).await;
    world.heal();

    world.run_for(ELECTION_WITHIN_MS).await;
    assert!(world.nodes[2].app.status.term > term);
}

/// A handoff uses the connections of the probes, which are already open.
#[tokio::test(start_paused = true)]
async fn leader_whose_dials_hang_hands_off() {
    let mut world = World::running(3, 0).await;
    world.run_for(PROPAGATION_MS).await;
    lock(&world.network).dial_times.insert(0, FOREVER);

    world.request(0, RaftRequest::Leave);
    let took = world.millis_until(|world| world.leader() == Some(1)).await;
    assert!(took < MIN_ELECTION_DELAY_MS, "a failover after {took} ms");
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn chosen_leader_is_not_preempted_until_another_leads() {
    let mut world = World::running(3, 0).await;

    // A successful handoff ends the leader's epoch. One to the leader itself returns at once.
    assert_eq!(world.hand_off(2).await, None);
    world.until(|world| world.leader() == Some(2)).await;
    assert_eq!(world.hand_off(2).await, Some(Ok(())));

    // The leader that an administrator has chosen stays, although node 0 has a higher priority.
    let epoch = world.nodes[2].app.epoch;
    world.run_for(5 * PREEMPT_DELAY_MS).await;
    assert_eq!(world.nodes[2].app.epoch, epoch);
    assert!(world.nodes[2].app.status.preemption_suspended);

    // Node 1 is not asked again once it leads, so node 0 preempts it.
    assert_eq!(world.hand_off(1).await, None);
    assert!(!world.nodes[2].app.status.preemption_suspended);
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn requested_handoff_reports_unready_and_failed_targets() {
    use fairlock_engine::cluster::HandoffError::{Failed, NotReady};
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch;

    // A target that is down is refused, and the epoch continues.
    world.kill(2).await;
    assert_eq!(world.hand_off(2).await, Some(Err(NotReady)));
    assert_eq!(world.nodes[0].app.epoch, epoch);

    // Node 1 takes over, and the second request keeps node 0 from preempting it.
    world.start(2);
    world.settle(0, 3).await;
    assert_eq!(world.hand_off(1).await, None);
    world.until(|world| world.leader() == Some(1)).await;
    assert_eq!(world.hand_off(1).await, Some(Ok(())));

    // Node 0's probes pass, but its vote requests do not.
    lock(&world.network).filter = Some(Packet::is_small_request);
    assert_eq!(world.hand_off(0).await, Some(Err(Failed)));
    world.until(|world| world.has_leader_other_than(0)).await;
}

#[tokio::test(start_paused = true)]
async fn leaving_successor_hands_off_again() {
    let mut world = World::running(3, 0).await;

    // Node 0 has chosen node 1 by the time it freezes, and only then does node 1 begin to stop.
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.nodes[0].app.freezing).await;
    world.request(1, RaftRequest::Leave);

    world.settle(2, 3).await;
}
