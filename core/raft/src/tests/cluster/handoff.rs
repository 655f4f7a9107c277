//! Handoffs and preemption, and the choice of a successor.

use crate::tests::world::{FOREVER, Packet, World};
use crate::types::lock;
use fairlock_engine::raft::RaftRequest;
use std::time::Duration;
use tokio::time::Instant;

#[tokio::test(start_paused = true)]
async fn first_node_preempts_after_the_delay_unless_disabled() {
    for (delay, leader) in [(Some(Duration::from_secs(3)), 0), (None, 1)] {
        let mut world = World::new(2, 0);
        world.preempt_delay = delay;
        world.start(0);
        world.start(1);
        world.settle(0, 2).await;

        world.request(0, RaftRequest::Leave);
        world.settle(1, 2).await;

        // Node 0 restarts. The two checks are before and after the delay.
        world.kill(0).await;
        world.start(0);
        world.run_for(2000).await;
        assert_eq!(world.leader(), Some(1));

        world.run_for(4000).await;
        assert_eq!(world.leader(), Some(leader));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn first_node_that_keeps_failing_stops_preempting() {
    for crashes in [false, true] {
        let mut world = World::running(3, 0).await;

        let mut failovers = 0;
        for _ in 0..6 {
            failovers += usize::from(world.leader() == Some(0));
            if crashes {
                world.kill(0).await;
            } else {
                world.isolate(0);
            }
            world.run_for(2500).await;
            world.until(|world| world.leader() > Some(0)).await;

            world.heal();
            world.start(0);
            world.run_for(7500).await;
        }

        // After the third, it must be synced for 8 s.
        assert_eq!(failovers, 3, "crashes: {crashes}");

        // An administrator can still choose it.
        assert_eq!(world.hand_off(0).await, None);
        world.settle(0, 3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn failed_handoffs_back_off_across_leaders() {
    let mut world = World::running(3, 0).await;
    // Probes pass, but vote requests do not.
    lock(&world.network).filter = Some(Packet::is_small_request);

    // Count the epochs that begin within 90 s.
    let mut leaders = 0;
    let mut last = world.nodes[0].app.epoch;
    for _ in 0..450 {
        world.run_for(200).await;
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
    // Small entries still commit.
    lock(&world.network).filter = Some(Packet::is_large);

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
    let start = Instant::now();
    world.until(|world| world.nodes[0].app.freezing).await;
    assert!(start.elapsed().as_millis() < 500, "{:?}", start.elapsed());

    world.until(|world| world.leader() != Some(0)).await;
    assert_eq!(world.nodes[0].app.status.leader.as_deref(), Some("2"));
}

#[tokio::test(start_paused = true)]
async fn overloaded_node_is_the_last_choice_of_successor() {
    for (overloaded, successor) in [(&[1][..], "2"), (&[1, 2], "1")] {
        let mut world = World::running(3, 0).await;
        for &node in overloaded {
            world.request(node, RaftRequest::Overloaded(true));
        }
        world.run_for(1000).await;

        world.request(0, RaftRequest::Leave);
        // Sooner than the election that would follow a failed handoff.
        world.run_for(900).await;
        let leader = world.nodes[0].app.status.leader.as_deref();
        assert_eq!(leader, Some(successor));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn stalled_follower_neither_campaigns_nor_receives_a_handoff() {
    for seed in 0..6 {
        let mut world = World::running(3, seed).await;
        let term = world.nodes[0].app.status.term;
        world.nodes[1].app.stalled = true;

        if seed == 0 {
            world.request(0, RaftRequest::Leave);
        } else {
            world.run_for(3000).await;
            assert!(!world.nodes[0].app.status.members[1].is_synced());
            world.kill(0).await;
        }

        world.until(|world| world.leader() == Some(2)).await;
        // One election was enough.
        assert_eq!(world.nodes[2].app.status.term, term + 1);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn slow_dials_allow_failover_preemption_and_handoff() {
    let mut world = World::running(3, 0).await;
    // Longer than the timeout of a vote or a transfer.
    let dial_times = (0..3).map(|index| (index, Duration::from_millis(520)));
    lock(&world.network).dial_times.extend(dial_times);

    world.kill(0).await;
    world.settle(1, 2).await;

    world.start(0);
    world.settle(0, 3).await;

    world.request(0, RaftRequest::Leave);
    world.settle(1, 3).await;
}

#[tokio::test(start_paused = true)]
async fn stale_transfer_does_not_delay_a_failover() {
    let mut world = World::running(3, 0).await;
    world.nodes[1].app.idle = true;

    // The transfer to node 1 succeeds, but the notice to node 2 is held back.
    lock(&world.network).cut.insert((0, 2));
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.leader() == Some(1)).await;
    world.run_for(1000).await;

    let term = world.nodes[2].app.status.term;
    world.kill(1).await;
    world.run_for(900).await;

    // Node 2 receives the transfer shortly before its election is due.
    world.heal();
    world.run_for(950).await;
    assert!(world.nodes[2].app.status.term > term);
}

#[tokio::test(start_paused = true)]
async fn leader_whose_dials_hang_hands_off() {
    let mut world = World::running(3, 0).await;
    world.run_for(1000).await;
    lock(&world.network).dial_times.insert(0, FOREVER);

    world.request(0, RaftRequest::Leave);
    let start = Instant::now();
    world.until(|world| world.leader() == Some(1)).await;
    // Sooner than a failover.
    assert!(start.elapsed().as_millis() < 1250, "{:?}", start.elapsed());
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
    world.run_for(10_000).await;
    assert_eq!(world.nodes[2].app.epoch, epoch);
    assert!(world.nodes[2].app.status.preemption_suspended);

    assert_eq!(world.hand_off(1).await, None);
    assert!(!world.nodes[2].app.status.preemption_suspended);
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn requested_handoff_reports_unready_and_failed_targets() {
    use fairlock_engine::cluster::HandoffError::{Failed, NotReady};
    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch;

    world.kill(2).await;
    assert_eq!(world.hand_off(2).await, Some(Err(NotReady)));
    assert_eq!(world.nodes[0].app.epoch, epoch);

    world.start(2);
    world.settle(0, 3).await;
    assert_eq!(world.hand_off(1).await, None);
    world.until(|world| world.leader() == Some(1)).await;
    assert_eq!(world.hand_off(1).await, Some(Ok(())));

    // Probes pass, but vote requests do not.
    lock(&world.network).filter = Some(Packet::is_small_request);
    assert_eq!(world.hand_off(0).await, Some(Err(Failed)));
    world.until(|world| world.leader() > Some(0)).await;
}

#[tokio::test(start_paused = true)]
async fn leaving_successor_hands_off_again() {
    let mut world = World::running(3, 0).await;
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.nodes[0].app.freezing).await;
    world.request(1, RaftRequest::Leave);
    world.settle(2, 3).await;
}
