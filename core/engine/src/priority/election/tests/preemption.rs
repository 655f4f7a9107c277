//! Preemption, by which a node with a higher priority takes the active role back, and its backoff.

use super::scenario::*;
use crate::journal::JournalCondition;

#[test]
fn preempts_after_delay() {
    let mut sim = Scenario::new(2);
    sim.node(Start, 1);
    sim.until_serving(1);

    sim.node(Start, 0);
    sim.until(|sim| sim.election(0).replica().synced);
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, PREEMPT_DELAY);

    // The handoff is the only promotion after the initial one of node 1.
    assert_eq!(sim.promotions()[1..], [(0, PromotionReason::Handoff)]);
}

#[test]
fn preemption_backs_off() {
    let mut sim = Scenario::converged(3);

    // Each crash doubles the delay. An uptime of `PREEMPT_RESET` resets it, and the crash that ends
    // such an uptime does not count.
    for (uptime, delay) in [
        (0, 2 * PREEMPT_DELAY),
        (0, 4 * PREEMPT_DELAY),
        (PREEMPT_RESET, PREEMPT_DELAY),
    ] {
        sim.run(uptime);
        sim.node(Crash, 0);
        sim.run(FAILURE_TIMEOUT);
        sim.node(Start, 0);
        sim.until(|sim| sim.election(0).replica().synced);
        let elapsed = sim.until_serving(0);
        assert_eq!(elapsed, delay);
    }
}

#[test]
fn silence_restarts_preemption_delay() {
    let mut sim = Scenario::restarted_first_node(2);
    // The delay is doubled, because node 0 has crashed before.
    let delay = 2 * PREEMPT_DELAY;

    // Node 0 is silent for longer than the whole delay, and none of that time counts.
    sim.link(Stall, 0, 1);
    sim.run(delay + FAILURE_TIMEOUT);
    sim.step(Step::Heal);
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, delay);
}

#[test]
fn preemption_can_be_disabled() {
    let mut sim = Scenario::new(2);
    sim.world.timing.preempt = false;
    sim.node(Start, 1);
    sim.until_serving(1);

    sim.node(Start, 0);
    sim.always(LONG_RUN, |sim| sim.world.serving() == [1]);
    assert!(sim.election(0).replica().synced, "node 0 never synced");
}

#[test]
fn overloaded_node_does_not_preempt() {
    let mut sim = Scenario::restarted_first_node(2);
    sim.inject(0, ElectionEvent::Overloaded(true));
    sim.always(LONG_RUN, |sim| sim.world.serving() == [1]);

    // The delay has elapsed in the meantime.
    sim.inject(0, ElectionEvent::Overloaded(false));
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
}

#[test]
fn failing_journal_delays_preemption() {
    let mut sim = Scenario::converged(2);
    // Each failure doubles the delay.
    for factor in [2, 4, 8] {
        sim.inject(
            0,
            ElectionEvent::JournalChanged(JournalCondition::RejectsGrants),
        );
        sim.until_serving(1);
        sim.inject(0, ElectionEvent::JournalChanged(JournalCondition::Working));
        let elapsed = sim.until_serving(0);
        assert_eq!(elapsed, factor * PREEMPT_DELAY);
    }
}

#[test]
fn failed_term_write_delays_preemption() {
    let mut sim = Scenario::converged(2);

    // Node 0 must advance its term but cannot write it, so it hands off.
    sim.node(FailDisk, 0);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    sim.until_serving(1);

    // The delay is doubled. This is a lower bound, because the node must also notice the repair.
    sim.step(Step::RepairDisk(0));
    let elapsed = sim.until_serving(0);
    assert!(elapsed >= 2 * PREEMPT_DELAY);
}

#[test]
fn graceful_restart_does_not_delay_preemption() {
    let mut sim = Scenario::converged(2);

    // The delay grows neither after the first restart nor after the second.
    for _ in 0..2 {
        sim.node(Shutdown, 0);
        sim.until(|sim| sim.world.node(0).is_none());
        sim.node(Start, 0);
        sim.until(|sim| sim.election(0).replica().synced);
        let elapsed = sim.until_serving(0);
        assert_eq!(elapsed, PREEMPT_DELAY);
    }
}
