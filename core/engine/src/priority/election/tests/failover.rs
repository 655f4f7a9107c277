//! Failure detection and the choice of the next active node.

use super::checker::optional_steps;
use super::scenario::*;

/// Node 1 has missed an entry that node 2 has.
fn lagging_standby() -> Scenario {
    let mut sim = Scenario::converged(3);
    sim.link(Partition, 0, 1);
    sim.node(Grant, 0);
    sim.run(2000);
    sim
}

/// Covers longer executions and other cluster sizes than the exhaustive search.
fn random_walks(allowed: fn(Step) -> bool) {
    for seed in 0..200 {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut sim = Scenario::converged(rng.usize(2..=5));

        for _ in 0..40 {
            let mut steps = optional_steps(&sim.world);
            steps.retain(|step| allowed(*step));
            sim.step(steps[rng.usize(..steps.len())]);
            if rng.bool() {
                sim.run(rng.u64(..3000));
            }
        }

        sim.assert_converges();
    }
}

#[test]
fn crash_needs_no_timeout() {
    let mut sim = Scenario::converged(3);
    for node in [1, 2] {
        sim.node(Crash, node - 1);
        assert_eq!(sim.until_serving(node), 0);
        assert_eq!(sim.promotions()[node], (node, PromotionReason::Failover));
        sim.run(0);
    }
}

#[test]
fn aborted_handshakes_are_retried_quickly() {
    let mut sim = Scenario::converged(3);
    sim.world.link_mut(1, 0).state.dial_error = Some(LinkEvent::HandshakeAborted);
    sim.node(Crash, 0);
    sim.run(10);

    // The delay doubles with each attempt, so the redials come 1, 3, 7 and 15 ms after the crash.
    sim.world.link_mut(1, 0).state.dial_error = None;
    assert_eq!(sim.until_serving(1), 15 - 10);
}

#[test]
fn silence_takes_failure_timeout() {
    let mut sim = Scenario::converged(3);
    sim.node(Pause, 0);
    assert_eq!(sim.until_serving(1), FAILURE_TIMEOUT);
}

#[test]
fn synced_standby_beats_rebooted_active() {
    for journals in [false, true] {
        let mut sim = Scenario::converged(3);
        sim.world.journals = journals;
        sim.reboot(0);
        assert!(sim.until_serving(1) <= HEARTBEAT_INTERVAL);
        assert_eq!(sim.promotions().len(), 2);
    }
}

#[test]
fn rebooted_peer_gets_its_own_failure_timeout() {
    let mut sim = Scenario::converged(2);
    // Node 0 crashes unnoticed, and restarts before the failure timeout has elapsed.
    sim.link(Partition, 0, 1);
    sim.node(Crash, 0);
    sim.run(700);
    sim.step(Step::Heal);

    // Node 1 reaches the new process, which may have newer entries, but receives no heartbeat.
    sim.world.link_mut(0, 1).state.dial_error = Some(LinkEvent::Rejected);
    sim.node(Start, 0);

    let elapsed = sim.until_serving(1);
    let expected = FAILURE_TIMEOUT..=FAILURE_TIMEOUT + HEARTBEAT_INTERVAL;
    assert!(expected.contains(&elapsed), "{elapsed} ms");
}

#[test]
fn crash_loop_delays_failover_only_once() {
    for refused_at_first in [false, true] {
        let mut sim = Scenario::converged(3);
        let inject = |sim: &mut Scenario, event| sim.inject(1, ElectionEvent::Link(id(2), event));
        sim.node(Pause, 0);
        sim.node(Pause, 2);
        if refused_at_first {
            inject(&mut sim, LinkEvent::Refused);
        }

        // New processes answer every dial, but none of them sends a heartbeat.
        for incarnation in 1..=3 {
            inject(&mut sim, LinkEvent::OutboundClosed);
            inject(&mut sim, LinkEvent::Connected(incarnation));
            sim.run(400);
        }
        assert!(sim.is_active(1), "refused at first: {refused_at_first}");
    }
}

#[test]
fn witness_prevents_failover() {
    let mut sim = Scenario::converged(3);
    sim.link(Partition, 0, 1);
    sim.always(10_000, |sim| sim.mode(1) == ServingMode::Redirect(id(0)));

    sim.node(Crash, 0);
    assert_eq!(sim.until_serving(1), 0);
}

#[test]
fn witness_counts_across_reconnect() {
    let mut sim = Scenario::converged(3);
    sim.link(Reset, 1, 2);
    sim.inject(1, ElectionEvent::Link(id(0), LinkEvent::Refused));
    sim.run(100);
    assert_eq!(sim.promotions().len(), 1);
}

#[test]
fn witness_overrides_old_incarnation() {
    let mut sim = Scenario::converged(3);

    // Node 1 loses contact with node 0, and cannot take over because its disk fails.
    sim.link(Partition, 0, 1);
    sim.node(FailDisk, 1);
    sim.inject(1, ElectionEvent::TermFailed(1));
    sim.run(3000);

    // Node 0 returns as a new process, which node 1 knows of only through node 2.
    sim.reboot(0);
    sim.until_serving(2);
    sim.until_serving(0);
    sim.run(100);
    assert_eq!(sim.mode(1), ServingMode::Redirect(id(0)));

    sim.step(Step::RepairDisk(1));
    sim.always(3000, |sim| sim.world.serving() == [0]);
}

#[test]
fn restarted_peer_is_not_assumed_active() {
    let mut sim = Scenario::converged(3);
    sim.node(Crash, 0);
    sim.run(50);
    sim.node(Start, 0);
    sim.always(500, |sim| sim.world.serving() == [1]);
}

#[test]
fn candidate_fetches_missed_entries() {
    let mut sim = lagging_standby();
    let missed = sim.election(0).replica().position;

    sim.node(Crash, 0);
    sim.until_serving(1);
    assert_eq!(sim.promotions().len(), 2);
    assert!(sim.world.node_mut(1).log.contains(&missed));
}

#[test]
fn waits_for_merge_if_catch_up_times_out() {
    let mut sim = lagging_standby();
    sim.node(Crash, 0);
    sim.until(|sim| sim.election(1).node_state() == NodeState::Candidate);

    // Node 2 stops before it has sent the missed entry.
    sim.node(Pause, 2);
    sim.always(400, |sim| sim.world.serving().is_empty());
    assert!(sim.is_active(1));

    sim.step(Step::Resume(2));
    assert!(sim.until_serving(1) <= HEARTBEAT_INTERVAL);
}

#[test]
fn standby_behind_backlog_loses() {
    let mut sim = lagging_standby();
    // Node 2 trims its backlog, so node 1 cannot fetch the missed entry.
    let node = sim.world.node_mut(2);
    node.log = vec![node.last()];
    sim.run(500);

    sim.node(Crash, 0);
    sim.run(0);
    assert_eq!(sim.world.serving(), [2]);
}

#[test]
fn standby_in_older_term_loses() {
    let mut sim = lagging_standby();
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.run(500);

    sim.node(Crash, 0);
    sim.run(0);
    assert_eq!(sim.world.serving(), [2]);
}

#[test]
fn skips_node_with_bad_disk() {
    let cases = [(Disk::Failing, 0, 0), (Disk::Hung, FAILURE_TIMEOUT, 1)];
    for (disk, delay, pending_writes) in cases {
        let mut sim = Scenario::converged(3);
        sim.world.hosts[1].disk = disk;
        sim.node(Crash, 0);
        assert_eq!(sim.until_serving(2), delay);

        // The failure is reported once, and no writes pile up behind a hung one.
        sim.run(5000);
        let failures = sim.count(|e| matches!(e, Effect::Notice(Notice::TermWriteFailed(_))));
        assert_eq!(failures, 1);
        assert_eq!(sim.world.node_mut(1).writes.len(), pending_writes);

        // The node tests its disk once per second.
        sim.step(Step::RepairDisk(1));
        assert!(sim.until_serving(1) <= 1000);
    }
}

#[test]
fn skips_excluded_node() {
    let mut sim = Scenario::converged(3);
    sim.inject(1, ElectionEvent::Excluded(true));
    sim.node(Crash, 0);
    sim.run(3000);
    assert_eq!(sim.promotions()[1..], [(2, PromotionReason::Failover)]);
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
    let mut sim = lagging_standby();
    sim.world.journals = true;
    sim.node(Crash, 0);
    sim.reboot(2);
    sim.step(Step::Heal);

    let elapsed = sim.until(|sim| !sim.world.serving().is_empty());
    assert!(elapsed <= FAILURE_TIMEOUT);
    assert_eq!(sim.promotions()[1..], [(1, PromotionReason::Failover)]);
}
