//! Two active nodes, and outdated evidence of a second one.

use super::scenario::*;

#[test]
fn lower_priority_steps_down() {
    let mut s = Scenario::split(3);
    let highest = s.term(0).max(s.term(1));

    s.step(Step::Heal);
    s.run(HEARTBEAT_INTERVAL);
    assert_eq!(s.world.serving(), [0]);
    assert!(s.term(0) > highest);

    s.run(1000);
    assert_eq!(s.term_advances(), 1);
    s.assert_converges();
}

#[test]
fn winner_leaves_a_term_that_both_have_used() {
    let mut s = Scenario::new(2);
    s.node(Isolate, 0);
    (0..2).for_each(|node| s.node(Start, node));
    s.until(|s| s.world.serving() == [0, 1]);
    let shared = s.term(0);
    assert_eq!(s.term(1), shared);

    s.assert_converges();
    assert!(s.term(0) > shared);
}

#[test]
fn winner_freezes_until_term_is_persisted() {
    let mut s = Scenario::split(2);
    s.world.hosts[0].disk = Disk::Hung;

    s.step(Step::Heal);
    s.run(100);
    assert_eq!(s.mode(0), ServingMode::Freeze);
    assert_eq!(s.mode(1), ServingMode::Redirect(id(0)));

    s.step(Step::RepairDisk(0));
    assert_eq!(s.until_serving(0), 0);
}

/// Nodes 0 and 1 are active, and node 2 has just been connected to both.
fn bridged(size: usize) -> Scenario {
    let mut s = Scenario::split(size);
    s.step(Step::Heal);
    for other in (1..size).filter(|other| *other != 2) {
        s.link(Partition, 0, other);
    }
    s
}

#[test]
fn steps_down_for_rival_behind_standby() {
    let mut s = bridged(3);
    let highest = s.term(0).max(s.term(1));

    assert!(s.until_serving(0) <= HEARTBEAT_INTERVAL);
    s.run(500);
    let term = s.term(0);
    assert!(term > highest);

    s.always(20_000, |s| {
        let redirects = [1, 2].map(|node| s.mode(node)) == [ServingMode::Redirect(id(0)); 2];
        redirects && s.world.serving() == [0] && s.term(0) == term
    });
    assert_eq!(s.election(1).relay(), Some(id(2)));
    s.assert_converges();
}

#[test]
fn losers_standby_does_not_take_over() {
    let mut s = bridged(4);

    s.link(Partition, 2, 3);
    let promotions = s.promotions();

    s.run(20_000);
    assert_eq!(s.world.serving(), [0]);
    assert_eq!(s.promotions(), promotions);
    assert_eq!(s.mode(3), ServingMode::Redirect(id(0)));

    // The forwarded report does not outlive the active node.
    s.node(Crash, 0);
    assert!(s.until(|s| s.is_active(2)) < HEARTBEAT_INTERVAL);
}

#[test]
fn outdated_report_demotes_no_node() {
    let mut s = Scenario::converged(3);
    let report = s.election(2).heartbeat();
    s.node(Isolate, 0);
    s.until(|s| s.world.serving() == [0, 1]);
    s.node(Crash, 0);
    s.run(5000);

    // The replayed heartbeat names node 0, which is long gone, as active.
    for _ in 0..30 {
        s.inject_heartbeat(2, 1, report);
        s.always(100, |s| s.world.serving() == [1]);
    }
}

#[test]
fn rivals_without_a_path_stop_advancing() {
    let mut s = bridged(3);
    s.until(|s| s.world.link(1, 2).state.connection.is_some());
    s.link(Block, 2, 1);
    s.run(2000);

    let terms = (s.term(0), s.term(1));
    assert!(terms.0 > terms.1);
    s.always(5000, |s| s.world.serving() == [0, 1]);
    assert_eq!((s.term(0), s.term(1)), terms);
}

#[test]
fn only_heartbeat_revives_peer() {
    let mut s = Scenario::split(2);
    let round = 1;
    let position = s.election(0).replica().position;
    let now = s.world.now;
    s.world.node_mut(1).election.record_activity(now, id(0));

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
        s.inject(1, ElectionEvent::Received(id(0), message));
        assert_eq!(s.world.view(1, 0), None, "{message:?}");
        s.always(100, |s| s.world.serving() == [0, 1]);
    }
}

#[test]
fn stays_active_if_rival_restarts() {
    let mut s = Scenario::split(2);
    s.inject_heartbeat(0, 1, s.election(0).heartbeat());
    assert_eq!(s.mode(1), ServingMode::Freeze);

    s.reboot(0);
    s.step(Step::Heal);
    s.always(500, |s| s.is_active(1));
    assert_eq!(s.world.serving(), [1]);
}

#[test]
fn steps_down_if_probe_times_out() {
    let mut s = Scenario::split(2);
    // Further heartbeats do not extend the probe's wait of one failure timeout.
    for _ in 0..FAILURE_TIMEOUT / 100 {
        s.inject_heartbeat(0, 1, s.election(0).heartbeat());
        assert_eq!(s.mode(1), ServingMode::Freeze);
        s.run(100);
    }
    assert_eq!(s.mode(1), ServingMode::Redirect(id(0)));
}

#[test]
fn stale_heartbeats_demote_only_one() {
    let mut s = Scenario::converged(2);
    let stale = s.election(0).heartbeat();
    s.node(Pause, 0);
    s.run(2000);

    s.inject_heartbeat(0, 1, stale);
    s.step(Step::Resume(0));
    s.run(100);
    let step_downs = s.count(|effect| matches!(effect, Effect::StepDown { .. }));
    assert_eq!(step_downs, 1);
    assert_eq!(s.world.serving().len(), 1);
}

#[test]
fn replacement_stays_active_if_the_paused_node_missed_its_heartbeats() {
    let mut s = Scenario::converged(2);
    let stale = s.election(0).heartbeat();
    s.node(Pause, 0);
    s.run(2000);

    s.world.link_mut(1, 0).packets.clear();
    s.inject_heartbeat(0, 1, stale);
    s.step(Step::Resume(0));
    s.always(100, |s| s.is_active(1));
    assert_eq!(s.mode(0), ServingMode::Redirect(id(1)));
}
