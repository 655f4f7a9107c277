//! Recovery from a process pause. The invariants catch any moment at which two nodes serve.

use super::scenario::*;

/// Long enough for a standby to take over.
const LONG_PAUSE: u64 = 2 * FAILURE_TIMEOUT;
/// Long enough for the node to notice, which takes half the failure timeout, but not for a
/// failover.
const SHORT_PAUSE: u64 = 600;

#[test]
fn replaced_node_steps_down() {
    let mut s = Scenario::converged(3);
    s.node(Pause, 0);
    s.run(LONG_PAUSE);

    s.step(Step::Resume(0));
    s.always(100, |s| s.mode(0) != ServingMode::Serve && s.is_active(1));
    assert_eq!(s.mode(0), ServingMode::Redirect(id(1)));
    assert_eq!(s.world.serving(), [1]);
    s.assert_converges();
}

#[test]
fn steps_down_despite_higher_term() {
    let mut s = Scenario::converged(2);
    s.link(Partition, 0, 1);
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    s.run(0);

    s.node(Pause, 0);
    s.run(LONG_PAUSE);

    s.step(Step::Heal);
    s.step(Step::Resume(0));
    s.always(100, |s| s.is_active(1));
    assert_eq!(s.mode(0), ServingMode::Redirect(id(1)));
}

#[test]
fn steps_down_even_if_replacement_fails() {
    let mut s = Scenario::converged(3);
    s.node(Pause, 0);
    s.run(LONG_PAUSE);

    s.node(Pause, 1);
    s.step(Step::Resume(0));
    s.always(2500, |s| s.mode(0) != ServingMode::Serve);
    assert_eq!(s.world.serving(), [2]);
}

#[test]
fn resumes_once_peers_reply() {
    let mut s = Scenario::converged(3);
    s.node(Pause, 0);
    s.run(SHORT_PAUSE);

    s.step(Step::Resume(0));
    assert_eq!(s.mode(0), ServingMode::Freeze);
    assert_eq!(s.until_serving(0), 0);
    assert_eq!(s.promotions().len(), 1);
}

#[test]
fn pause_delays_the_end_of_discovery_by_one_timeout() {
    let mut s = Scenario::new(2);
    s.node(Isolate, 1);
    s.node(Start, 1);

    // The discovery timeout of 30 s ends during the second pause.
    for _ in 0..2 {
        s.run(12_000);
        s.node(Pause, 1);
        s.run(5000);
        s.step(Step::Resume(1));
    }
    assert_eq!(s.until_serving(1), FAILURE_TIMEOUT);
}

#[test]
fn earlier_refusal_is_discarded() {
    let mut s = Scenario::new(2);
    s.node(Start, 0);
    s.until(|s| s.election(0).node_state() == NodeState::Candidate);
    s.node(Pause, 0);

    // Node 1 refused the dial before the pause, but has since started and taken over.
    s.node(Start, 1);
    s.until_serving(1);
    s.run(1000);

    s.link(Reset, 0, 1);
    s.step(Step::Resume(0));
    s.always(500, |s| s.world.serving() == [1]);
}

#[test]
fn standby_delays_failover() {
    let mut s = Scenario::converged(2);
    s.node(Pause, 1);
    s.run(LONG_PAUSE);

    s.node(Crash, 0);
    s.step(Step::Resume(1));
    assert_eq!(s.until_serving(1), FAILURE_TIMEOUT);
}

#[test]
fn probes_peers_that_were_down() {
    let mut s = Scenario::converged(2);
    s.node(Crash, 1);
    s.run(1000);

    s.node(Pause, 0);
    s.node(Start, 1);
    s.until_serving(1);
    s.run(1000);

    s.link(Reset, 0, 1);
    s.step(Step::Resume(0));
    s.always(500, |s| s.world.serving() == [1]);
}

#[test]
fn does_not_revive_failed_peer() {
    let mut s = Scenario::split(3);
    for node in [1, 2] {
        s.inject(node, ElectionEvent::PauseDetected);
        assert_eq!(s.world.view(node, 0), None);
        s.always(FAILURE_TIMEOUT + 100, |s| {
            s.is_active(1) && s.mode(2) == ServingMode::Redirect(id(1))
        });
        assert_eq!(s.world.serving(), [0, 1]);
    }
}

#[test]
fn yields_to_standby_of_paused_replacement() {
    let mut s = Scenario::converged(3);
    s.node(Pause, 0);
    s.run(LONG_PAUSE);
    let newest = s.election(1).replica().position;

    s.node(Pause, 1);
    // Node 2 gives up on node 1 before node 0 does.
    s.run(500);

    s.step(Step::Resume(0));
    s.until_serving(2);
    assert!(s.world.node_mut(2).log.contains(&newest));
}

#[test]
fn yields_to_restarted_replacement() {
    for survives in [true, false] {
        let mut s = Scenario::converged(2);
        s.world.journals = true;
        s.node(Pause, 0);
        s.run(LONG_PAUSE);

        s.reboot(1);
        s.step(Step::Resume(0));
        s.until(|s| s.mode(0) != ServingMode::Freeze);
        assert!(!s.is_active(0));

        if survives {
            s.assert_converges();
            assert_eq!(s.promotions()[2], (1, PromotionReason::Restart));
        } else {
            s.node(Crash, 1);
            assert!(s.until_serving(0) <= 3000);
        }
    }
}

/// The write times out during the pause, so its completion starts no term.
#[test]
fn term_advance_does_not_hide_newer_replica() {
    let mut s = Scenario::converged(3);
    s.node(Isolate, 0);
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    s.node(Pause, 0);

    s.run(LONG_PAUSE);
    let newest = s.election(1).replica().position;
    s.node(Pause, 1);
    s.run(500);

    s.step(Step::Heal);
    // Only node 2 can tell node 0 that it was replaced.
    s.link(Reset, 0, 1);
    s.link(Partition, 0, 1);

    s.step(Step::Resume(0));
    s.step(Step::FinishWrite(0));
    s.until(|s| !s.is_active(0) || s.mode(0) == ServingMode::Serve);
    assert!(!s.is_active(0), "{}", s.world);
    assert_eq!(s.term_advances(), 0);

    s.until_serving(2);
    assert!(s.world.node_mut(2).log.contains(&newest));
}

/// The pause is too short for the write to time out, so it completes during the leadership check.
#[test]
fn term_write_during_the_check_does_not_hide_newer_replica() {
    let mut s = Scenario::split(3);
    let newest = s.election(1).replica().position;

    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    s.node(Pause, 0);
    s.node(Pause, 1);
    s.run(SHORT_PAUSE);

    s.step(Step::Heal);
    // Only node 2 can tell node 0 that it was replaced.
    s.link(Reset, 0, 1);
    s.link(Partition, 0, 1);

    s.step(Step::Resume(0));
    s.step(Step::FinishWrite(0));
    s.until(|s| !s.is_active(0) || s.mode(0) == ServingMode::Serve);
    assert!(!s.is_active(0), "{}", s.world);

    s.until_serving(2);
    assert!(s.world.node_mut(2).log.contains(&newest));
}

#[test]
fn term_advance_is_repeated_after_the_check() {
    let mut s = Scenario::converged(2);
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    s.node(Pause, 0);
    s.run(SHORT_PAUSE);

    s.step(Step::Resume(0));
    s.step(Step::FinishWrite(0));
    assert_eq!(s.until_serving(0), 0);
    assert!(s.term(0) > HIGH_TERM);
}
