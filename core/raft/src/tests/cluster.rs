use super::world::{FOREVER, Packet, World, empty_files};
use crate::types::lock;
use fairlock_engine::cluster::ChangeError;
use fairlock_engine::raft::{MembershipChange, RaftRequest};
use fairlock_protocol::MemberHealth;
use std::time::Duration;
use tokio::time::Instant;

fn assert_refused(result: Result<(), ChangeError>, text: &str) {
    let refused = matches!(&result, Err(ChangeError::Refused(reason)) if reason.contains(text));
    assert!(refused, "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn bootstrap_needs_every_peer() {
    let mut world = World::new(3, 0);
    world.start(0);
    world.start(1);
    world.run_for(5000).await;
    assert_eq!(world.leader(), None);

    world.start(2);
    world.settle(0, 3).await;
}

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
async fn failed_handoffs_back_off_across_leaders() {
    let mut world = World::running(3, 0).await;
    // Probes pass, but vote requests do not.
    lock(&world.network).filter = Some(|packet| packet.is_request && packet.len < 1000);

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
async fn leader_that_cannot_commit_resigns() {
    // Probes detect the first limit, but not the second.
    // Each filter comes with the seconds within which the leader must resign.
    let filters: [fn(Packet) -> bool; 2] = [|packet| packet.len > 1000, |packet| packet.len > 3000];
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
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn reported_voter_can_replace_the_leader() {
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
    world.run_for(5_000).await;
    assert_eq!(world.nodes[0].app.status.voters(), 4);
}

#[tokio::test(start_paused = true)]
async fn resigned_leader_resumes_if_no_other_can_win() {
    let mut world = World::running(2, 0).await;

    // The leader's next entry is too large to pass.
    lock(&world.network).filter = Some(|packet| packet.len > 3000);
    world.nodes[0].app.padding = 10_000;
    world.until(|world| world.leader().is_none()).await;

    world.run_for(10_000).await;
    world.heal();
    world.settle(0, 2).await;
}

#[tokio::test(start_paused = true)]
async fn unfit_leader_hands_off() {
    let mut world = World::running(3, 0).await;
    // Small entries still commit.
    lock(&world.network).filter = Some(|packet| packet.len > 1000);
    world.settle(1, 2).await;
    assert_eq!(world.nodes[0].app.resets, 1);
}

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

        world.start(3);
        world.until(is_notified).await;

        world.add(0, 3).await.unwrap();
        world.settle(0, 4).await;
        assert!(!world.nodes[3].app.status.needs_membership);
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
async fn handoff_skips_leaving_node() {
    let mut world = World::running(3, 0).await;

    world.request(1, RaftRequest::Leave);
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.leader() != Some(0)).await;
    assert_eq!(world.nodes[0].app.status.leader.as_deref(), Some("2"));

    world.settle(2, 3).await;
    assert_eq!(world.nodes[0].app.resets, 1);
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
        world.run_for(900).await;
        let leader = world.nodes[0].app.status.leader.as_deref();
        assert_eq!(leader, Some(successor));
    }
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

    world.request(1, RaftRequest::Overloaded(true));
    world.request(2, RaftRequest::Overloaded(true));
    world.kill(0).await;
    let start = Instant::now();
    world.until(|world| world.leader().is_some()).await;
    // Later than an ordinary election.
    assert!(start.elapsed().as_millis() > 1800, "{:?}", start.elapsed());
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
    lock(&world.network).filter = Some(|packet| packet.is_request && packet.len < 1000);
    assert_eq!(world.hand_off(0).await, Some(Err(Failed)));
    world.until(|world| world.leader() > Some(0)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn follower_is_not_synced_until_it_has_applied_the_log() {
    let mut world = World::running(3, 0).await;
    world.kill(0).await;
    world.settle(1, 2).await;
    let epoch = world.nodes[1].app.epoch;

    world.start(0);
    world.nodes[0].app.busy = true;
    world.run_for(10_000).await;
    assert_eq!(world.nodes[1].app.epoch, epoch);
    assert!(!world.nodes[1].app.status.members[0].is_synced());

    world.nodes[0].app.busy = false;
    world.settle(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn leaving_successor_hands_off_again() {
    let mut world = World::running(3, 0).await;
    world.request(0, RaftRequest::Leave);
    world.until(|world| world.nodes[0].app.freezing).await;
    world.request(1, RaftRequest::Leave);
    world.settle(2, 3).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn leader_changes_during_snapshot() {
    for seed in 0..3 {
        let mut world = World::running(3, seed).await;

        // Node 2 misses so many entries that it needs a snapshot.
        world.kill(2).await;
        world
            .until(|world| world.nodes[1].app.status.snapshot_index > 40)
            .await;

        // Interrupt the transfer after a few chunks.
        world.start(2);
        let chunks = lock(&world.network).chunks_sent + world.rng.usize(1..8);
        world
            .until(|world| lock(&world.network).chunks_sent >= chunks)
            .await;
        assert!(world.nodes[2].app.status.snapshot_index < 30);
        assert!(!world.nodes[2].app.status.synced);
        assert!(world.nodes[1].app.status.synced);

        world.isolate(0);
        world.settle(1, 2).await;

        world.heal();
        world.settle(0, 3).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn large_entry_crosses_slow_link() {
    for seed in 0..3 {
        // The links carry 80 to 400 kB/s.
        let mut world = World::running(3, seed).await;

        let epoch = world.nodes[0].app.epoch;
        world.nodes[0].app.padding = 400_000;
        world.settle(0, 3).await;
        assert_eq!(world.nodes[0].app.epoch, epoch);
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
    world.run_for(5000).await;
    assert_eq!(world.leader(), None);

    world.start(1);
    world.settle(1, 2).await;
    assert_eq!(world.nodes[0].app.status.members, []);

    world.add(1, 0).await.unwrap();
    world.settle(0, 3).await;
    assert_eq!(world.nodes[0].app.status.members.len(), 3);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn removed_leader_without_successor_begins_no_epoch() {
    // The follower must leave during the removal, which the latencies of only some seeds allow.
    for seed in 0..6 {
        let mut world = World::running(2, seed).await;
        world.nodes[0].app.idle = true;
        world.run_for(1000).await;

        let app = &world.nodes[0].app;
        let epochs = app.epochs;
        let index = app.status.commit_index;

        world.request(0, RaftRequest::Change(MembershipChange::Remove("0".into())));
        world
            .until(|world| world.nodes[0].app.status.commit_index > index)
            .await;

        world.request(1, RaftRequest::Leave);
        world.run_for(3000).await;

        let app = &world.nodes[0].app;
        assert_eq!(app.epoch, None);
        assert_eq!(app.epochs, epochs);
    }
}

#[tokio::test(start_paused = true)]
async fn grows_and_shrinks() {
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
    for index in 0..2 {
        world.remove(index, index).await.unwrap();
        world.settle(index + 1, 2 - index).await;
    }

    assert_refused(world.remove(2, 2).await, "quorum");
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
    let mut world = World::running(1, 0).await;
    let state = |world: &World| {
        let member = &world.nodes[0].app.status.members[1];
        (member.is_voter(), member.health)
    };

    add_busy_node(&mut world).await.unwrap();
    world.run_for(2000).await;
    assert_eq!(state(&world), (false, Some(MemberHealth::Lagging)));

    world.kill(1).await;
    world.run_for(2000).await;
    assert_eq!(state(&world), (false, Some(MemberHealth::Unreachable)));

    world.start(1);
    world.settle(0, 2).await;
}

#[tokio::test(start_paused = true)]
async fn refuses_seventeenth_member() {
    let mut world = World::running(1, 0).await;
    world.nodes[0].app.idle = true;

    for index in 1..16 {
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
    let mut storage = crate::Storage::open_disk(world.nodes[3].files.clone(), "3", 3).unwrap();
    let cluster = crate::storage::Write::Cluster(crate::types::ClusterIdentity::new(7));
    storage.writer.append(&[cluster]).unwrap();
    world.start(3);

    assert_refused(world.remove(0, 1).await, "would lose the quorum");
    assert_refused(world.add(0, 9).await, "cannot reach");
    assert_refused(world.add(0, 3).await, "another cluster");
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
