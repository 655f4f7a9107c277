//! Failure detection and the choice of the next active node.
//!
//! The first entry of `promotions()` is always node 0's promotion at the start of the cluster.

use super::scenario::*;
use crate::time::Time;

/// A short time. I/O is instant in the model, so this covers all that does not wait for a timer.
const MOMENT: u64 = 100;

/// Node 1 is partitioned from the active node 0, and has missed an entry that node 2 has. It has
/// not taken over, because node 2 still reaches node 0.
fn lagging_standby() -> Scenario {
    let mut sim = Scenario::converged(3);
    sim.link(Partition, 0, 1);
    sim.node(Grant, 0);
    sim.run(2 * FAILURE_TIMEOUT);
    sim
}

/// A crashed node refuses the next dial, which shows at once that it is down.
#[test]
fn crash_needs_no_timeout() {
    let mut sim = Scenario::converged(3);
    for (active, successor) in [(0, 1), (1, 2)] {
        sim.node(Crash, active);
        let elapsed = sim.until_serving(successor);
        assert_eq!(elapsed, 0);

        // The nodes are promoted in order, and each of them once.
        let promotion = sim.promotions()[successor];
        assert_eq!(promotion, (successor, PromotionReason::Failover));

        // Let the remaining standby sync before the next crash.
        sim.run(0);
    }
}

#[test]
fn aborted_handshakes_are_retried_quickly() {
    /// How long the exiting process aborts handshakes, before its port refuses connections.
    const EXIT_TIME: u64 = 10;
    /// The delay doubles with each attempt, so the redials come 1, 3, 7 and 15 ms after the crash.
    const NEXT_REDIAL: u64 = 15;

    let mut sim = Scenario::converged(3);
    sim.world.link_mut(1, 0).state.dial_error = Some(LinkEvent::HandshakeAborted);
    sim.node(Crash, 0);
    sim.run(EXIT_TIME);

    sim.world.link_mut(1, 0).state.dial_error = None;
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, NEXT_REDIAL - EXIT_TIME);
}

#[test]
fn silence_takes_failure_timeout() {
    let mut sim = Scenario::converged(3);
    sim.node(Pause, 0);
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, FAILURE_TIMEOUT);
}

/// The rebooted node has the highest priority, but its state may be incomplete.
#[test]
fn synced_standby_beats_rebooted_active() {
    for journals in [false, true] {
        let mut sim = Scenario::converged(3);
        sim.world.journals = journals;
        sim.reboot(0);

        // Node 1 needs no failure timeout to notice the reboot, and node 0 is not promoted again.
        assert!(sim.until_serving(1) <= HEARTBEAT_INTERVAL);
        assert_eq!(sim.promotions().len(), 2);
    }
}

#[test]
fn rebooted_peer_gets_its_own_failure_timeout() {
    /// The last heartbeat can precede the crash by up to an interval. With a little more to spare,
    /// the failure timeout has not elapsed after this time.
    const DOWNTIME: u64 = FAILURE_TIMEOUT - HEARTBEAT_INTERVAL - 50;

    // Node 0 crashes unnoticed.
    let mut sim = Scenario::converged(2);
    sim.link(Partition, 0, 1);
    sim.node(Crash, 0);
    sim.run(DOWNTIME);
    sim.step(Step::Heal);

    // Node 1 reaches the new process, which may have newer entries, but receives no heartbeat.
    sim.world.link_mut(0, 1).state.dial_error = Some(LinkEvent::Rejected);
    sim.node(Start, 0);

    // The timeout starts again with node 1's next dial, which is at most an interval away.
    let elapsed = sim.until_serving(1);
    let expected = FAILURE_TIMEOUT..=FAILURE_TIMEOUT + HEARTBEAT_INTERVAL;
    assert!(expected.contains(&elapsed), "{elapsed} ms");
}

#[test]
fn crash_loop_delays_failover_only_once() {
    // Each process lives for less than the failure timeout, but three of them outlast it.
    const LIFETIME: u64 = FAILURE_TIMEOUT * 2 / 5;

    for refused_at_first in [false, true] {
        let mut sim = Scenario::converged(3);
        let inject = |sim: &mut Scenario, event| sim.inject(1, ElectionEvent::Link(id(2), event));

        // The active node goes silent. So does node 2, whose crash loop the test then injects.
        sim.node(Pause, 0);
        sim.node(Pause, 2);
        if refused_at_first {
            inject(&mut sim, LinkEvent::Refused);
        }

        // New processes answer every dial, but none of them sends a heartbeat.
        for incarnation in 1..=3 {
            inject(&mut sim, LinkEvent::OutboundClosed);
            inject(&mut sim, LinkEvent::Connected(incarnation));
            sim.run(LIFETIME);
        }
        assert!(sim.is_active(1), "refused at first: {refused_at_first}");
    }
}

/// Node 1 cannot reach the active node, but node 2, the witness, reports that it is alive.
#[test]
fn witness_prevents_failover() {
    let mut sim = Scenario::converged(3);
    sim.link(Partition, 0, 1);
    sim.always(10 * FAILURE_TIMEOUT, |sim| {
        sim.mode(1) == ServingMode::Redirect(id(0))
    });

    sim.node(Crash, 0);
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, 0);
}

/// Node 1 finds node 0 down just as its connection to the witness resets. It must wait for the
/// witness's next heartbeat instead of taking over.
#[test]
fn witness_counts_across_reconnect() {
    let mut sim = Scenario::converged(3);
    sim.link(Reset, 1, 2);
    sim.inject(1, ElectionEvent::Link(id(0), LinkEvent::Refused));

    // Node 0 remains the only node that was ever promoted.
    sim.run(MOMENT);
    assert_eq!(sim.promotions().len(), 1);
}

/// Node 1 must believe the witness that node 0 is active, although it has seen only an earlier
/// process of that node.
#[test]
fn witness_overrides_old_incarnation() {
    /// The term of the failed write, which is only logged.
    const ANY_TERM: u32 = 1;

    let mut sim = Scenario::converged(3);

    // Node 1 loses contact with node 0, and cannot take over because its disk fails.
    sim.link(Partition, 0, 1);
    sim.node(FailDisk, 1);
    sim.inject(1, ElectionEvent::TermFailed(ANY_TERM));
    sim.run(SETTLE);

    // Node 0 returns as a new process, which node 1 knows of only through node 2.
    sim.reboot(0);
    sim.until_serving(2);
    sim.until_serving(0);
    sim.run(MOMENT);
    assert_eq!(sim.mode(1), ServingMode::Redirect(id(0)));

    // It keeps following node 0 even when it could take over.
    sim.step(Step::RepairDisk(1));
    sim.always(SETTLE, |sim| sim.world.serving() == [0]);
}

/// The last heartbeat of node 0's old process said that it was active. Node 1 must not step down
/// for the new process because of that.
#[test]
fn restarted_peer_is_not_assumed_active() {
    /// Far shorter than the failure timeout, so the old heartbeat is still recent.
    const DOWNTIME: u64 = 50;

    // If the new process cannot dial node 1, no heartbeat replaces the old one.
    for dial_error in [None, Some(LinkEvent::Rejected)] {
        let mut sim = Scenario::converged(3);
        sim.world.link_mut(0, 1).state.dial_error = dial_error;
        sim.node(Crash, 0);
        sim.run(DOWNTIME);

        // The check covers node 1's next dial, and ends long before node 0 may preempt node 1.
        sim.node(Start, 0);
        sim.always(2 * HEARTBEAT_INTERVAL, |sim| sim.world.serving() == [1]);
        assert!(sim.world.link(1, 0).state.connection.is_some());
    }
}

#[test]
fn candidate_fetches_missed_entries() {
    let mut sim = lagging_standby();
    let missed = sim.election(0).replica().position;

    // Node 1 succeeds node 0 directly, without a promotion of node 2 in between.
    sim.node(Crash, 0);
    sim.until_serving(1);
    assert_eq!(sim.promotions().len(), 2);
    assert!(sim.world.node_mut(1).log.contains(&missed));
}

#[test]
fn catch_up_waits_longer_for_a_peer_that_is_ahead() {
    let mut sim = lagging_standby();
    sim.node(Crash, 0);
    sim.until(|sim| sim.election(1).node_state() == NodeState::Candidate);

    // Node 2 is silent for longer than the failure timeout, as after packet loss on a full link.
    sim.node(Pause, 2);
    sim.always(3 * FAILURE_TIMEOUT, |sim| !sim.is_active(1));

    sim.step(Step::Resume(2));
    assert!(sim.until_serving(1) <= HEARTBEAT_INTERVAL);
}

#[test]
fn waits_for_merge_if_catch_up_times_out() {
    /// An arbitrary part of the wait for the merge.
    const WAITED: u64 = 150;

    let mut sim = lagging_standby();
    sim.node(Crash, 0);
    sim.until(|sim| sim.election(1).node_state() == NodeState::Candidate);

    // Node 2 stops before it has sent the missed entry, but seems to stay alive. The catch-up times
    // out after ten failure timeouts. Node 1 is then promoted, but waits up to another one for node
    // 2's merge.
    sim.node(Pause, 2);
    let (_, heartbeat, _) = sim.election(1).peers(Time(0)).last().expect("node 2");
    for millis in [FAILURE_TIMEOUT / 2; 20].into_iter().chain([WAITED]) {
        sim.inject_heartbeat(2, 1, heartbeat);
        sim.always(millis, |sim| sim.world.serving().is_empty());
    }
    assert!(sim.is_active(1));

    // The merge ends that wait early.
    sim.step(Step::Resume(2));
    assert!(sim.until_serving(1) <= HEARTBEAT_INTERVAL);
}

#[test]
fn standby_behind_backlog_loses() {
    let mut sim = lagging_standby();

    // Node 2 trims its backlog, so node 1 cannot fetch the missed entry. Heartbeats announce that.
    let node = sim.world.node_mut(2);
    node.log = vec![node.last()];
    sim.run(2 * HEARTBEAT_INTERVAL);

    sim.node(Crash, 0);
    sim.run(0);
    assert_eq!(sim.world.serving(), [2]);
}

#[test]
fn standby_in_older_term_loses() {
    let mut sim = lagging_standby();

    // Node 0 starts a new term, which only node 2 replicates and announces in its heartbeats.
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.run(2 * HEARTBEAT_INTERVAL);

    sim.node(Crash, 0);
    sim.run(0);
    assert_eq!(sim.world.serving(), [2]);
}

#[test]
fn skips_node_with_bad_disk() {
    // A failing write is noticed at once, and a hung one only when it times out.
    for (disk, delay) in [(Disk::Failing, 0), (Disk::Hung, FAILURE_TIMEOUT)] {
        let mut sim = Scenario::converged(3);
        sim.world.hosts[1].disk = disk;
        sim.node(Crash, 0);
        let elapsed = sim.until_serving(2);
        assert_eq!(elapsed, delay);

        // The failure is reported once, and no writes pile up behind a hung one.
        sim.run(5 * DISK_RETRY_INTERVAL);
        let failures = sim.count(|e| matches!(e, Effect::Notice(Notice::TermWriteFailed(_))));
        assert_eq!(failures, 1);
        let pending_writes = if disk == Disk::Hung { 1 } else { 0 };
        assert_eq!(sim.world.node_mut(1).writes.len(), pending_writes);

        // The next test of the disk finds it repaired, and node 1 preempts node 2.
        sim.step(Step::RepairDisk(1));
        assert!(sim.until_serving(1) <= DISK_RETRY_INTERVAL);
    }
}

#[test]
fn skips_excluded_node() {
    let mut sim = Scenario::converged(3);
    sim.inject(1, ElectionEvent::Excluded(true));
    sim.node(Crash, 0);
    sim.run(SETTLE);
    assert_eq!(sim.promotions()[1..], [(2, PromotionReason::Failover)]);
}

/// Node 2's journal has an entry that node 1 lacks, but only node 1 is still synced.
#[test]
fn synced_standby_beats_newer_journal() {
    let mut sim = lagging_standby();
    sim.world.journals = true;
    sim.node(Crash, 0);
    sim.reboot(2);
    sim.step(Step::Heal);

    // The cluster does not wait for discovery, which takes far longer than a failure timeout.
    let elapsed = sim.until(|sim| !sim.world.serving().is_empty());
    assert!(elapsed <= FAILURE_TIMEOUT);
    assert_eq!(sim.promotions()[1..], [(1, PromotionReason::Failover)]);
}
