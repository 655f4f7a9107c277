//! Failure detection and the choice of the next active node.

use super::checker::optional_steps;
use super::scenario::*;

/// Node 1 has missed an entry that node 2 has.
fn lagging_standby() -> Scenario {
    let mut s = Scenario::converged(3);
    s.link(Partition, 0, 1);
    s.node(Grant, 0);
    s.run(2000);
    s
}

/// Covers longer executions and other cluster sizes than the exhaustive search.
fn random_walks(allowed: fn(Step) -> bool) {
    for seed in 0..200 {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut s = Scenario::converged(rng.usize(2..=5));

        for _ in 0..40 {
            let mut steps = optional_steps(&s.world);
            steps.retain(|step| allowed(*step));
            s.step(steps[rng.usize(..steps.len())]);
            if rng.bool() {
                s.run(rng.u64(..3000));
            }
        }

        s.assert_converges();
    }
}

#[test]
fn crash_needs_no_timeout() {
    let mut s = Scenario::converged(3);
    for node in [1, 2] {
        s.node(Crash, node - 1);
        assert_eq!(s.until_serving(node), 0);
        assert_eq!(s.promotions()[node], (node, PromotionReason::Failover));
        s.run(0);
    }
}

#[test]
fn aborted_handshakes_are_retried_quickly() {
    let mut s = Scenario::converged(3);
    s.world.link_mut(1, 0).state.dial_error = Some(LinkEvent::HandshakeAborted);
    s.node(Crash, 0);
    s.run(10);

    // The delay doubles with each attempt, so the redials come 1, 3, 7 and 15 ms after the crash.
    s.world.link_mut(1, 0).state.dial_error = None;
    assert_eq!(s.until_serving(1), 15 - 10);
}

#[test]
fn silence_takes_failure_timeout() {
    let mut s = Scenario::converged(3);
    s.node(Pause, 0);
    assert_eq!(s.until_serving(1), FAILURE_TIMEOUT);
}

#[test]
fn synced_standby_beats_rebooted_active() {
    for journals in [false, true] {
        let mut s = Scenario::converged(3);
        s.world.journals = journals;
        s.reboot(0);
        assert!(s.until_serving(1) <= HEARTBEAT_INTERVAL);
        assert_eq!(s.promotions().len(), 2);
    }
}

#[test]
fn rebooted_peer_gets_its_own_failure_timeout() {
    let mut s = Scenario::converged(2);
    // Node 0 crashes unnoticed, and restarts before the failure timeout has elapsed.
    s.link(Partition, 0, 1);
    s.node(Crash, 0);
    s.run(700);
    s.step(Step::Heal);

    // Node 1 reaches the new process, which may have newer entries, but receives no heartbeat.
    s.world.link_mut(0, 1).state.dial_error = Some(LinkEvent::Rejected);
    s.node(Start, 0);

    let elapsed = s.until_serving(1);
    let expected = FAILURE_TIMEOUT..=FAILURE_TIMEOUT + HEARTBEAT_INTERVAL;
    assert!(expected.contains(&elapsed), "{elapsed} ms");
}

#[test]
fn crash_loop_delays_failover_only_once() {
    for refused_at_first in [false, true] {
        let mut s = Scenario::converged(3);
        let inject = |s: &mut Scenario, event| s.inject(1, ElectionEvent::Link(id(2), event));
        s.node(Pause, 0);
        s.node(Pause, 2);
        if refused_at_first {
            inject(&mut s, LinkEvent::Refused);
        }

        // New processes answer every dial, but none of them sends a heartbeat.
        for incarnation in 1..=3 {
            inject(&mut s, LinkEvent::OutboundClosed);
            inject(&mut s, LinkEvent::Connected(incarnation));
            s.run(400);
        }
        assert!(s.is_active(1), "refused at first: {refused_at_first}");
    }
}

#[test]
fn witness_prevents_failover() {
    let mut s = Scenario::converged(3);
    s.link(Partition, 0, 1);
    s.always(10_000, |s| s.mode(1) == ServingMode::Redirect(id(0)));

    s.node(Crash, 0);
    assert_eq!(s.until_serving(1), 0);
}

#[test]
fn witness_counts_across_reconnect() {
    let mut s = Scenario::converged(3);
    s.link(Reset, 1, 2);
    s.inject(1, ElectionEvent::Link(id(0), LinkEvent::Refused));
    s.run(100);
    assert_eq!(s.promotions().len(), 1);
}

#[test]
fn witness_overrides_old_incarnation() {
    let mut s = Scenario::converged(3);

    // Node 1 loses contact with node 0, and cannot take over because its disk fails.
    s.link(Partition, 0, 1);
    s.node(FailDisk, 1);
    s.inject(1, ElectionEvent::TermFailed(1));
    s.run(3000);

    // Node 0 returns as a new process, which node 1 knows of only through node 2.
    s.reboot(0);
    s.until_serving(2);
    s.until_serving(0);
    s.run(100);
    assert_eq!(s.mode(1), ServingMode::Redirect(id(0)));

    s.step(Step::RepairDisk(1));
    s.always(3000, |s| s.world.serving() == [0]);
}

#[test]
fn restarted_peer_is_not_assumed_active() {
    let mut s = Scenario::converged(3);
    s.node(Crash, 0);
    s.run(50);
    s.node(Start, 0);
    s.always(500, |s| s.world.serving() == [1]);
}

#[test]
fn candidate_fetches_missed_entries() {
    let mut s = lagging_standby();
    let missed = s.election(0).replica().position;

    s.node(Crash, 0);
    s.until_serving(1);
    assert_eq!(s.promotions().len(), 2);
    assert!(s.world.node_mut(1).log.contains(&missed));
}

#[test]
fn waits_for_merge_if_catch_up_times_out() {
    let mut s = lagging_standby();
    s.node(Crash, 0);
    s.until(|s| s.election(1).node_state() == NodeState::Candidate);

    // Node 2 stops before it has sent the missed entry.
    s.node(Pause, 2);
    s.always(400, |s| s.world.serving().is_empty());
    assert!(s.is_active(1));

    s.step(Step::Resume(2));
    assert!(s.until_serving(1) <= HEARTBEAT_INTERVAL);
}

#[test]
fn standby_behind_backlog_loses() {
    let mut s = lagging_standby();
    // Node 2 trims its backlog, so node 1 cannot fetch the missed entry.
    let node = s.world.node_mut(2);
    node.log = vec![node.last()];
    s.run(500);

    s.node(Crash, 0);
    s.run(0);
    assert_eq!(s.world.serving(), [2]);
}

#[test]
fn standby_in_older_term_loses() {
    let mut s = lagging_standby();
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    s.run(500);

    s.node(Crash, 0);
    s.run(0);
    assert_eq!(s.world.serving(), [2]);
}

#[test]
fn skips_node_with_bad_disk() {
    let cases = [(Disk::Failing, 0, 0), (Disk::Hung, FAILURE_TIMEOUT, 1)];
    for (disk, delay, pending_writes) in cases {
        let mut s = Scenario::converged(3);
        s.world.hosts[1].disk = disk;
        s.node(Crash, 0);
        assert_eq!(s.until_serving(2), delay);

        // The failure is reported once, and no writes pile up behind a hung one.
        s.run(5000);
        let failures = s.count(|e| matches!(e, Effect::Notice(Notice::TermWriteFailed(_))));
        assert_eq!(failures, 1);
        assert_eq!(s.world.node_mut(1).writes.len(), pending_writes);

        // The node tests its disk once per second.
        s.step(Step::RepairDisk(1));
        assert!(s.until_serving(1) <= 1000);
    }
}

#[test]
fn skips_excluded_node() {
    let mut s = Scenario::converged(3);
    s.inject(1, ElectionEvent::Excluded(true));
    s.node(Crash, 0);
    s.run(3000);
    assert_eq!(s.promotions()[1..], [(2, PromotionReason::Failover)]);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn random_crashes_never_split() {
    random_walks(|step| matches!(step, Step::Node(Crash | Start | Grant, _)));
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn converges_after_random_faults() {
    random_walks(|step| match step {
        Step::Link(fault, ..) => fault == Partition,
        step => !matches!(step, Step::Node(StartWiped, _)),
    });
}

#[test]
fn synced_standby_beats_newer_journal() {
    let mut s = lagging_standby();
    s.world.journals = true;
    s.node(Crash, 0);
    s.reboot(2);
    s.step(Step::Heal);

    let elapsed = s.until(|s| !s.world.serving().is_empty());
    assert!(elapsed <= FAILURE_TIMEOUT);
    assert_eq!(s.promotions()[1..], [(1, PromotionReason::Failover)]);
}
