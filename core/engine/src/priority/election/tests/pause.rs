//! Recovery from a process pause. The invariants catch any moment at which two nodes serve.

use super::scenario::*;

/// A short time. I/O is instant in the model, so this covers all that does not wait for a timer.
const MOMENT: u64 = 100;
/// Long enough for a standby to take over.
const LONG_PAUSE: u64 = 2 * FAILURE_TIMEOUT;
/// Long enough for the node to notice, which takes half the failure timeout, but not for a
/// failover.
const SHORT_PAUSE: u64 = FAILURE_TIMEOUT / 2 + MOMENT;

#[test]
fn replaced_node_steps_down() {
    let mut sim = Scenario::converged(3);
    sim.node(Pause, 0);
    sim.run(LONG_PAUSE);

    sim.step(Step::Resume(0));
    sim.always(MOMENT, |sim| {
        sim.mode(0) != ServingMode::Serve && sim.is_active(1)
    });
    assert_eq!(sim.mode(0), ServingMode::Redirect(id(1)));
    assert_eq!(sim.world.serving(), [1]);
    sim.assert_converges();
}

/// The paused node has the higher term, but its replacement has the newer grants.
#[test]
fn steps_down_despite_higher_term() {
    let mut sim = Scenario::converged(2);

    // Node 0 advances its term without node 1 learning of that.
    sim.link(Partition, 0, 1);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.run(0);

    sim.node(Pause, 0);
    sim.run(LONG_PAUSE);

    sim.step(Step::Heal);
    sim.step(Step::Resume(0));
    sim.always(MOMENT, |sim| sim.is_active(1));
    assert_eq!(sim.mode(0), ServingMode::Redirect(id(1)));
}

#[test]
fn steps_down_even_if_replacement_fails() {
    let mut sim = Scenario::converged(3);
    sim.node(Pause, 0);
    sim.run(LONG_PAUSE);

    // Node 2 takes over from node 1 after a failure timeout. Node 0 must not serve meanwhile.
    // The check ends before node 0 could preempt node 2.
    sim.node(Pause, 1);
    sim.step(Step::Resume(0));
    sim.always(FAILURE_TIMEOUT * 5 / 2, |sim| {
        sim.mode(0) != ServingMode::Serve
    });
    assert_eq!(sim.world.serving(), [2]);
}

#[test]
fn resumes_once_peers_reply() {
    let mut sim = Scenario::converged(3);
    sim.node(Pause, 0);
    sim.run(SHORT_PAUSE);

    sim.step(Step::Resume(0));
    assert_eq!(sim.mode(0), ServingMode::Freeze);

    // The replies take no time. Node 0 has kept its role, so it was promoted only at the start.
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
    assert_eq!(sim.promotions().len(), 1);
}

#[test]
fn pause_delays_the_end_of_discovery_by_one_timeout() {
    const PAUSE: u64 = 5 * FAILURE_TIMEOUT;
    /// How far into the second pause the discovery timeout ends.
    const TIMEOUT_AT: u64 = 1000;
    /// The time before each pause.
    const RUN: u64 = (DISCOVERY_TIMEOUT - PAUSE - TIMEOUT_AT) / 2;

    let mut sim = Scenario::new(2);
    sim.node(Isolate, 1);
    sim.node(Start, 1);

    // Neither of two pauses restarts the discovery.
    for _ in 0..2 {
        sim.run(RUN);
        sim.node(Pause, 1);
        sim.run(PAUSE);
        sim.step(Step::Resume(1));
    }

    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, FAILURE_TIMEOUT);
}

/// A refused dial from before the pause does not show that the peer is still down.
#[test]
fn earlier_refusal_is_discarded() {
    let is_refused = |sim: &Scenario| {
        let peer = sim.election(0).cx.peers.get(id(1)).expect("a listed peer");
        peer.detector.is_refused()
    };

    let mut sim = Scenario::new(2);
    sim.node(Start, 0);
    sim.until(|sim| sim.election(0).node_state() == NodeState::Candidate);
    assert!(is_refused(&sim));
    sim.node(Pause, 0);

    // Node 1 refused the dial before the pause, but has since started and taken over.
    sim.node(Start, 1);
    sim.until_serving(1);
    sim.run(FAILURE_TIMEOUT);

    // The reset discards node 1's messages, so only a new dial can show node 0 that it is active.
    sim.link(Reset, 0, 1);
    sim.step(Step::Resume(0));
    assert!(!is_refused(&sim));
    sim.always(FAILURE_TIMEOUT / 2, |sim| sim.world.serving() == [1]);
}

/// A standby's view is outdated after its own pause, so even a crash takes it a failure timeout.
#[test]
fn standby_delays_failover() {
    let mut sim = Scenario::converged(2);
    sim.node(Pause, 1);
    sim.run(LONG_PAUSE);

    sim.node(Crash, 0);
    sim.step(Step::Resume(1));
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, FAILURE_TIMEOUT);
}

/// Node 1 was down before node 0's pause, but starts and takes over during it.
#[test]
fn probes_peers_that_were_down() {
    let mut sim = Scenario::converged(2);
    sim.node(Crash, 1);
    sim.run(FAILURE_TIMEOUT);

    sim.node(Pause, 0);
    sim.node(Start, 1);
    sim.until_serving(1);
    sim.run(FAILURE_TIMEOUT);

    // The reset discards node 1's messages, so only a new dial can show node 0 that it is active.
    sim.link(Reset, 0, 1);
    sim.step(Step::Resume(0));
    sim.always(FAILURE_TIMEOUT / 2, |sim| sim.world.serving() == [1]);

    // No timeout has elapsed yet, so only a reply to its probe can have made node 0 step down.
    assert_eq!(sim.mode(0), ServingMode::Redirect(id(1)));
}

/// A pause restarts the failure timeouts, which must not make the isolated node 0 look alive.
#[test]
fn does_not_revive_failed_peer() {
    let mut sim = Scenario::split(3);
    for node in [1, 2] {
        sim.inject(node, ElectionEvent::PauseDetected);
        assert_eq!(sim.world.view(node, 0), None);
        sim.always(FAILURE_TIMEOUT + MOMENT, |sim| {
            sim.is_active(1) && sim.mode(2) == ServingMode::Redirect(id(1))
        });
        assert_eq!(sim.world.serving(), [0, 1]);
    }
}

#[test]
fn yields_to_standby_of_paused_replacement() {
    let mut sim = Scenario::converged(3);
    sim.node(Pause, 0);
    sim.run(LONG_PAUSE);
    let newest = sim.election(1).replica().position;

    // Node 0 resumes later, so node 2 gives up on node 1 before node 0 does.
    sim.node(Pause, 1);
    sim.run(FAILURE_TIMEOUT / 2);

    sim.step(Step::Resume(0));
    sim.until_serving(2);
    assert!(sim.world.node_mut(2).log.contains(&newest));
}

#[test]
fn yields_to_restarted_replacement() {
    for replacement_survives in [true, false] {
        let mut sim = Scenario::converged(2);
        sim.world.journals = true;
        sim.node(Pause, 0);
        sim.run(LONG_PAUSE);

        // Node 1 is no longer active after its restart, but its journal is the newer one.
        sim.reboot(1);
        sim.step(Step::Resume(0));
        sim.until(|sim| sim.mode(0) != ServingMode::Freeze);
        assert!(!sim.is_active(0));

        if replacement_survives {
            // The two earlier promotions are node 0's start and node 1's failover.
            sim.assert_converges();
            assert_eq!(sim.promotions()[2], (1, PromotionReason::Restart));
        } else {
            // Node 0 takes over without waiting out the discovery timeout. The bound is a margin.
            sim.node(Crash, 1);
            assert!(sim.until_serving(0) <= 3 * FAILURE_TIMEOUT);
        }
    }
}

/// Resumes node 0, completes its term write, and runs until it either steps down or serves.
///
/// The node reaches only node 2, so only that node's replica can show it that it was replaced.
fn resume_with_pending_write(sim: &mut Scenario) {
    sim.step(Step::Heal);
    sim.link(Reset, 0, 1);
    sim.link(Partition, 0, 1);

    sim.step(Step::Resume(0));
    sim.step(Step::FinishWrite(0));
    sim.until(|sim| !sim.is_active(0) || sim.mode(0) == ServingMode::Serve);
}

/// The write is overdue when node 0 resumes, and then completes. The first entry of a new term
/// would make the node's outdated replica look like the newest one.
#[test]
fn term_advance_does_not_hide_newer_replica() {
    let mut sim = Scenario::converged(3);

    // Node 0 starts to write a new term, and is paused.
    sim.node(Isolate, 0);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.node(Pause, 0);

    // Node 1 replaces it, and is then paused too.
    sim.run(LONG_PAUSE);
    let newest = sim.election(1).replica().position;
    sim.node(Pause, 1);

    // Node 0 resumes later, so node 2 gives up on node 1 before node 0 does.
    sim.run(FAILURE_TIMEOUT / 2);
    resume_with_pending_write(&mut sim);
    assert!(!sim.is_active(0), "{}", sim.world);
    assert_eq!(sim.term_advances(), 0);

    sim.until_serving(2);
    assert!(sim.world.node_mut(2).log.contains(&newest));
}

/// Here the pause is too short for the write to time out. It must still start no term.
#[test]
fn term_write_during_the_check_does_not_hide_newer_replica() {
    let mut sim = Scenario::split(3);
    let newest = sim.election(1).replica().position;

    // Node 0 starts to write a new term, and both active nodes are paused.
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.node(Pause, 0);
    sim.node(Pause, 1);
    sim.run(SHORT_PAUSE);

    resume_with_pending_write(&mut sim);
    assert!(!sim.is_active(0), "{}", sim.world);

    sim.until_serving(2);
    assert!(sim.world.node_mut(2).log.contains(&newest));
}

/// The write completes during the leadership check, which must delay the advance but not drop it.
#[test]
fn term_advance_is_repeated_after_the_check() {
    let mut sim = Scenario::converged(2);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.node(Pause, 0);
    sim.run(SHORT_PAUSE);

    sim.step(Step::Resume(0));
    sim.step(Step::FinishWrite(0));
    assert_eq!(sim.term_advances(), 0);

    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
    assert!(sim.term(0) > HIGH_TERM);
}
