//! How a node chooses, persists and starts a new term, in a promotion or a term advance.

use super::scenario::*;
use super::world::WALL_SECONDS_PER_START;

/// How long after a term advance a node waits before it acts on the terms that clients have
/// reported to its peers.
const REPORTED_TERM_INTERVAL: u64 = 1000;

#[test]
fn overtaken_term_is_skipped() {
    let mut sim = Scenario::converged(1);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    // The node is still writing `HIGH_TERM + 1` when it learns that this term is taken.
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM + 1));
    sim.until_serving(0);
    assert_eq!(sim.term(0), HIGH_TERM + 2);
}

/// Node 0 is active, and node 2 has reported `term` to it as a standby of `active`.
fn reported_by_standby(active: usize, term: u32) -> Scenario {
    let mut sim = Scenario::converged(3);
    let heartbeat = Heartbeat {
        term,
        active: Some((id(active), sim.election(active).incarnation())),
        ..sim.election(2).heartbeat()
    };
    sim.inject_heartbeat(2, 0, heartbeat);
    sim.run(FAILURE_TIMEOUT);
    sim
}

#[test]
fn term_of_own_standby_is_overtaken() {
    let sim = reported_by_standby(0, HIGH_TERM);
    assert_eq!(sim.term(0), HIGH_TERM + 1);
}

/// Otherwise, the two sides of a split brain would outbid each other forever.
#[test]
fn term_of_a_rivals_standby_only_bounds_the_next_term() {
    let mut sim = reported_by_standby(1, HIGH_TERM);
    assert_eq!(sim.term_advances(), 0);

    // An advance for another reason exceeds the reported term.
    sim.inject(0, ElectionEvent::LowOnTokens(true));
    sim.run(0);
    assert_eq!(sim.term(0), HIGH_TERM + 1);
}

/// A node is excluded while an active peer rejects it. That peer may have issued higher tokens.
#[test]
fn excluded_node_starts_a_term_when_it_resumes() {
    let mut sim = Scenario::converged(1);
    sim.inject(0, ElectionEvent::Excluded(true));
    sim.always(FAILURE_TIMEOUT, |sim| sim.world.serving().is_empty());

    let term = sim.term(0);
    sim.inject(0, ElectionEvent::Excluded(false));
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
    assert!(sim.term(0) > term);
}

#[test]
fn reported_terms_are_rate_limited() {
    // Ten reports arrive per interval, for ten intervals.
    const REPORT_INTERVAL: u64 = REPORTED_TERM_INTERVAL / 10;
    const REPORTS: u32 = 100;
    /// Each report exceeds the term that the previous one may have caused.
    const TERM_STEP: u32 = 10;

    let mut sim = Scenario::converged(2);
    let start = sim.world.now;
    for report in 0..=REPORTS {
        sim.inject(
            1,
            ElectionEvent::TermReported(HIGH_TERM + TERM_STEP * report),
        );
        sim.run(REPORT_INTERVAL);
        assert_eq!(sim.mode(0), ServingMode::Serve);
    }

    // The first advance is immediate, and the last report takes effect within one more interval.
    sim.run(REPORTED_TERM_INTERVAL);
    let intervals = sim.world.now.since(start).0 / REPORTED_TERM_INTERVAL;
    assert!(sim.term_advances() as u64 <= 1 + intervals);
    assert!(sim.term(0) > HIGH_TERM + TERM_STEP * REPORTS);
}

#[test]
fn promotion_exceeds_reported_term() {
    let mut sim = Scenario::converged(2);
    sim.node(Crash, 0);
    sim.inject(1, ElectionEvent::TermReported(HIGH_TERM));
    sim.until(|sim| sim.election(1).node_state() == NodeState::Candidate);

    // A higher report arrives while the candidate writes its term.
    sim.inject(1, ElectionEvent::TermReported(2 * HIGH_TERM));
    sim.until(|sim| sim.is_active(1));
    assert!(sim.term(1) > 2 * HIGH_TERM);
}

#[test]
fn exhausted_terms_prevent_promotion() {
    let mut sim = Scenario::new(1);
    sim.world.hosts[0].term = crate::locks::MAX_TERM;
    sim.node(Start, 0);
    sim.always(SETTLE, |sim| sim.mode(0) == ServingMode::Defer);

    let notices = sim.count(|effect| effect == Effect::Notice(Notice::TermsExhausted));
    assert!(notices > 0);
}

#[test]
fn failover_exceeds_a_term_started_for_more_tokens() {
    let mut sim = Scenario::converged(2);
    let first = sim.term(0);

    // Node 0 keeps serving while it writes the new term, which takes no time.
    sim.inject(0, ElectionEvent::LowOnTokens(true));
    sim.always(0, |sim| sim.world.serving() == [0]);
    sim.inject(0, ElectionEvent::LowOnTokens(false));
    sim.always(SETTLE, |sim| sim.world.serving() == [0]);
    assert_eq!(sim.term(0), first + 1);
    assert_eq!(sim.term_advances(), 1);

    sim.node(Crash, 0);
    sim.until_serving(1);
    assert!(sim.term(1) > first + 1);
}

/// Delays the next term write of `node` until long after its deadline of one failure timeout.
#[track_caller]
fn finish_write_late(sim: &mut Scenario, node: usize) {
    sim.world.hosts[node].disk = Disk::Hung;
    sim.until(|sim| !sim.world.node(node).expect("up").writes.is_empty());
    sim.run(4 * FAILURE_TIMEOUT);

    // The disk stays hung, so no later write can take the place of this one.
    sim.step(Step::FinishWrite(node));
    sim.run(0);
}

/// If a late write did not count, a node with a slow disk could never start a term.
#[test]
fn late_write_completes_a_start_and_an_advance() {
    let mut sim = Scenario::new(1);
    sim.node(Start, 0);
    finish_write_late(&mut sim, 0);
    assert_eq!(sim.world.serving(), [0]);

    // A higher term forces an advance.
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    finish_write_late(&mut sim, 0);
    assert_eq!(sim.world.serving(), [0]);
    assert_eq!(sim.term(0), HIGH_TERM + 1);
}

#[test]
fn late_write_completes_a_failover_and_a_preemption() {
    let mut sim = Scenario::converged(2);
    sim.node(Crash, 0);
    finish_write_late(&mut sim, 1);
    assert_eq!(sim.world.serving(), [1]);

    // Node 0 returns, and preempts node 1.
    sim.node(Start, 0);
    finish_write_late(&mut sim, 0);
    assert_eq!(sim.world.serving(), [0]);
}

#[test]
fn term_far_behind_the_wall_clock_is_not_used() {
    let mut sim = Scenario::new(1);
    sim.world.hosts[0].disk = Disk::Failing;
    sim.node(Start, 0);
    sim.run(DISK_RETRY_INTERVAL / 2);

    // The first write has failed. The disk recovers before the node tests it by writing term 1.
    sim.step(Step::RepairDisk(0));
    sim.until_serving(0);

    // A term counts seconds of the wall clock, which one start has moved to this value. Term 1 is
    // more than `MAX_TERM_AGE` (30 s) behind it, so the node must have written another.
    let wall_seconds = WALL_SECONDS_PER_START;
    assert!(sim.term(0) >= wall_seconds);
}

/// A renewal is an optional term advance. Completing it could overtake the successor's term, and
/// so fail the handoff.
#[test]
fn renewal_does_not_delay_a_handoff() {
    let mut sim = Scenario::converged(2);
    sim.inject(0, ElectionEvent::RenewalDue(true));
    sim.node(Shutdown, 0);
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, 0);
    assert_eq!(sim.term_advances(), 0);
}
