//! Two active nodes, and outdated evidence of a second one.

use super::scenario::*;

#[test]
fn lower_priority_steps_down() {
    let mut s = Scenario::split(3);
    let highest = s.term(0).max(s.term(1));
    s.step(Step::Heal);
    s.run(250);
    assert_eq!(s.world.serving(), [0]);
    assert!(s.term(0) > highest);
    s.assert_converges();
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

#[test]
fn indirect_rivals_stop_advancing() {
    let mut s = Scenario::split(3);
    s.step(Step::Heal);
    s.link(Partition, 0, 1);
    s.run(2000);
    let terms = (s.term(0), s.term(1));
    assert!(terms.0 > terms.1);
    s.always(5000, |s| s.world.serving() == [0, 1]);
    assert_eq!((s.term(0), s.term(1)), terms);
}

#[test]
fn only_heartbeat_revives_peer() {
    let mut s = Scenario::split(2);
    let (round, position, now) = (1, s.election(0).replica().position, s.world.now);
    s.world.node_mut(1).election.record_activity(now, id(0));
    let steps = [
        HandoffStep::Offer,
        HandoffStep::Ready,
        HandoffStep::Commit(position),
        HandoffStep::Done,
        HandoffStep::Abort,
    ];
    let others = [
        Message::CatchUpRequest { round, position },
        Message::Probe { round },
        Message::Reply { round },
    ];
    for message in steps
        .map(|step| Message::Handoff { round, step })
        .into_iter()
        .chain(others)
    {
        s.inject(1, Event::Received(id(0), message));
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
    for _ in 0..10 {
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
    assert_eq!(
        s.count(|effect| matches!(effect, Effect::StepDown { .. })),
        1
    );
    assert_eq!(s.world.serving().len(), 1);
}
