//! Two active nodes, and outdated evidence of a second one.

use super::scenario::*;

/// Shorter than a heartbeat interval, and so than every timeout.
const MOMENT: u64 = 100;
/// Long enough for a node to consider a silent peer failed, and to act on that.
const FAILURE_DETECTED: u64 = 2 * FAILURE_TIMEOUT;
/// Long enough for every earlier heartbeat and probe to expire.
const SEVERAL_TIMEOUTS: u64 = 5 * FAILURE_TIMEOUT;

#[test]
fn lower_priority_steps_down() {
    let mut sim = Scenario::split(3);
    let highest = sim.term(0).max(sim.term(1));

    sim.step(Step::Heal);
    sim.run(HEARTBEAT_INTERVAL);
    assert_eq!(sim.world.serving(), [0]);
    assert!(sim.term(0) > highest);

    // One advance is enough.
    sim.run(FAILURE_TIMEOUT);
    assert_eq!(sim.term_advances(), 1);
    sim.assert_converges();
}

/// In the shared term, the loser's tokens may exceed the winner's.
#[test]
fn winner_leaves_a_term_that_both_have_used() {
    let mut sim = Scenario::new(2);
    sim.node(Isolate, 0);
    (0..2).for_each(|node| sim.node(Start, node));
    sim.until(|sim| sim.world.serving() == [0, 1]);
    let shared = sim.term(0);
    assert_eq!(sim.term(1), shared);

    sim.assert_converges();
    assert!(sim.term(0) > shared);
}

#[test]
fn winner_freezes_until_term_is_persisted() {
    let mut sim = Scenario::split(2);
    sim.world.hosts[0].disk = Disk::Hung;

    // Node 1 steps down, but node 0 cannot yet advance past node 1's term.
    sim.step(Step::Heal);
    sim.run(MOMENT);
    assert_eq!(sim.mode(0), ServingMode::Freeze);
    assert_eq!(sim.mode(1), ServingMode::Redirect(id(0)));

    sim.step(Step::RepairDisk(0));
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
}

/// Nodes 0 and 1 are active, and node 2 has just been connected to both.
fn bridged(size: usize) -> Scenario {
    let mut sim = Scenario::split(size);
    sim.step(Step::Heal);
    for other in (1..size).filter(|other| *other != 2) {
        sim.link(Partition, 0, other);
    }
    sim
}

#[test]
fn steps_down_for_rival_behind_standby() {
    let mut sim = bridged(3);
    let highest = sim.term(0).max(sim.term(1));

    // Node 1 learns of node 0 from the next heartbeat of node 2, and steps down.
    let elapsed = sim.until_serving(0);
    assert!(elapsed <= HEARTBEAT_INTERVAL);

    // Node 0 learns of node 1's term the same way, with up to one heartbeat interval for each hop.
    sim.run(2 * HEARTBEAT_INTERVAL);
    let term = sim.term(0);
    assert!(term > highest);

    // Node 1 still cannot reach node 0, but follows it through node 2 instead of taking over again.
    sim.always(LONG_RUN, |sim| {
        sim.world.serving() == [0]
            && sim.term(0) == term
            && sim.mode(1) == ServingMode::Redirect(id(0))
            && sim.mode(2) == ServingMode::Redirect(id(0))
    });
    assert_eq!(sim.election(1).relay(), Some(id(2)));
    sim.assert_converges();
}

#[test]
fn losers_standby_does_not_take_over() {
    let mut sim = bridged(4);
    // Node 3 reaches only node 1, which loses and forwards node 2's report of the winner.
    sim.link(Partition, 2, 3);
    let promotions = sim.promotions();

    sim.run(LONG_RUN);
    assert_eq!(sim.world.serving(), [0]);
    assert_eq!(sim.promotions(), promotions);
    assert_eq!(sim.mode(3), ServingMode::Redirect(id(0)));

    // The forwarded report does not outlive the active node, so node 2 takes over long before a
    // failure timeout.
    sim.node(Crash, 0);
    let elapsed = sim.until(|sim| sim.is_active(2));
    assert!(elapsed < HEARTBEAT_INTERVAL);
}

#[test]
fn outdated_report_demotes_no_node() {
    let mut sim = Scenario::converged(3);
    let report = sim.election(2).heartbeat();

    // Node 1 replaces node 0, which then crashes.
    sim.node(Isolate, 0);
    sim.until(|sim| sim.world.serving() == [0, 1]);
    sim.node(Crash, 0);
    sim.run(SEVERAL_TIMEOUTS);

    // The replayed heartbeat names node 0, which is long gone, as active. It keeps arriving for
    // several times as long as a probe of node 0 takes to time out.
    for _ in 0..3 * FAILURE_TIMEOUT / MOMENT {
        sim.inject_heartbeat(2, 1, report);
        sim.always(MOMENT, |sim| sim.world.serving() == [1]);
    }
}

/// Two active nodes that cannot resolve their split brain must not keep outbidding each other.
#[test]
fn rivals_without_a_path_stop_advancing() {
    let mut sim = bridged(3);
    sim.until(|sim| sim.world.link(1, 2).state.connection.is_some());

    // Node 0 learns of node 1's term through node 2, but node 1 learns nothing of node 0.
    sim.link(Block, 2, 1);
    sim.run(FAILURE_DETECTED);

    let term_0 = sim.term(0);
    let term_1 = sim.term(1);
    assert!(term_0 > term_1);

    sim.always(SEVERAL_TIMEOUTS, |sim| sim.world.serving() == [0, 1]);
    assert_eq!((sim.term(0), sim.term(1)), (term_0, term_1));
}

/// Other traffic may come from a new process, whose state is unknown until its first heartbeat.
#[test]
fn only_heartbeat_revives_peer() {
    let mut sim = Scenario::split(2);

    // Replication traffic does not revive node 0.
    let now = sim.world.now;
    sim.world.node_mut(1).election.record_activity(now, id(0));
    assert_eq!(sim.world.view(1, 0), None);

    // Nor do these election messages.
    let round = 1;
    let position = sim.election(0).replica().position;
    let steps = [
        HandoffStep::Offer,
        HandoffStep::Ready,
        HandoffStep::Commit(position),
        HandoffStep::Done,
        HandoffStep::Abort,
    ];
    let others = [
        ElectionMessage::CatchUpRequest { round, position },
        ElectionMessage::Probe { round },
        ElectionMessage::Reply { round },
    ];

    let handoffs = steps.map(|step| ElectionMessage::Handoff { round, step });
    for message in handoffs.into_iter().chain(others) {
        sim.inject(1, ElectionEvent::Received(id(0), message));
        assert_eq!(sim.world.view(1, 0), None, "{message:?}");
        sim.always(MOMENT, |sim| sim.world.serving() == [0, 1]);
    }

    // A heartbeat does.
    let heartbeat = sim.election(0).heartbeat();
    sim.inject_heartbeat(0, 1, heartbeat);
    assert_eq!(sim.world.view(1, 0), Some(heartbeat));
}

#[test]
fn stays_active_if_rival_restarts() {
    let mut sim = Scenario::split(2);
    sim.inject_heartbeat(0, 1, sim.election(0).heartbeat());
    assert_eq!(sim.mode(1), ServingMode::Freeze);

    // The rival's new process answers node 1's probe, and is not active. Node 1 serves again
    // well before the probe would time out.
    sim.reboot(0);
    sim.step(Step::Heal);
    sim.always(FAILURE_TIMEOUT / 2, |sim| sim.is_active(1));
    assert_eq!(sim.world.serving(), [1]);
}

#[test]
fn steps_down_if_probe_times_out() {
    let mut sim = Scenario::split(2);

    // Node 0's heartbeats arrive, but the partition drops the probe. Further heartbeats do not
    // extend the probe's wait of one failure timeout.
    for _ in 0..FAILURE_TIMEOUT / MOMENT {
        sim.inject_heartbeat(0, 1, sim.election(0).heartbeat());
        assert_eq!(sim.mode(1), ServingMode::Freeze);
        sim.run(MOMENT);
    }
    assert_eq!(sim.mode(1), ServingMode::Redirect(id(0)));
}

/// Each node has evidence that the other is active. If both stepped down, none would serve.
#[test]
fn stale_heartbeats_demote_only_one() {
    let mut sim = Scenario::converged(2);
    let stale = sim.election(0).heartbeat();
    sim.node(Pause, 0);
    sim.run(FAILURE_DETECTED);

    // Node 1 has taken over, and receives a heartbeat from before the pause as node 0 resumes.
    sim.inject_heartbeat(0, 1, stale);
    sim.step(Step::Resume(0));
    sim.run(MOMENT);
    let step_downs = sim.count(|effect| matches!(effect, Effect::StepDown { .. }));
    assert_eq!(step_downs, 1);
    assert_eq!(sim.world.serving().len(), 1);
}

#[test]
fn replacement_stays_active_if_the_paused_node_missed_its_heartbeats() {
    let mut sim = Scenario::converged(2);
    let stale = sim.election(0).heartbeat();
    sim.node(Pause, 0);
    sim.run(FAILURE_DETECTED);

    // Node 0 resumes without the heartbeats that announced the takeover, and node 1 receives one
    // from before the pause. Node 0 must learn that it was replaced before it answers the probe.
    sim.world.link_mut(1, 0).packets.clear();
    sim.inject_heartbeat(0, 1, stale);
    sim.step(Step::Resume(0));
    sim.always(MOMENT, |sim| sim.is_active(1));
    assert_eq!(sim.mode(0), ServingMode::Redirect(id(1)));
}
