//! Term advances that peers, clients or the token counter cause.

use super::scenario::*;

#[test]
fn overtaken_term_is_skipped() {
    let mut sim = Scenario::converged(1);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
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
    sim.run(1000);
    sim
}

#[test]
fn term_of_own_standby_is_overtaken() {
    let sim = reported_by_standby(0, HIGH_TERM);
    assert_eq!(sim.term(0), HIGH_TERM + 1);
}

#[test]
fn term_of_a_rivals_standby_only_bounds_the_next_term() {
    let mut sim = reported_by_standby(1, HIGH_TERM);
    assert_eq!(sim.term_advances(), 0);

    sim.inject(0, ElectionEvent::LowOnTokens(true));
    sim.run(0);
    assert_eq!(sim.term(0), HIGH_TERM + 1);
}

#[test]
fn excluded_node_starts_a_term_when_it_resumes() {
    let mut sim = Scenario::converged(1);
    sim.inject(0, ElectionEvent::Excluded(true));
    sim.always(1000, |sim| sim.world.serving().is_empty());

    let term = sim.term(0);
    sim.inject(0, ElectionEvent::Excluded(false));
    assert_eq!(sim.until_serving(0), 0);
    assert!(sim.term(0) > term);
}

#[test]
fn reported_terms_are_rate_limited() {
    let mut sim = Scenario::converged(2);
    for term in (1000..=2000).step_by(10) {
        sim.inject(1, ElectionEvent::TermReported(term));
        sim.run(100);
        assert_eq!(sim.mode(0), ServingMode::Serve);
    }

    // About 11 s pass in all, and the node advances its term at most once per second.
    sim.run(1000);
    assert!(sim.term_advances() <= 12);
    assert!(sim.term(0) > 2000);
}

#[test]
fn promotion_exceeds_reported_term() {
    let mut sim = Scenario::converged(2);
    sim.node(Crash, 0);
    sim.inject(1, ElectionEvent::TermReported(1000));
    sim.until(|sim| sim.election(1).node_state() == NodeState::Candidate);

    sim.inject(1, ElectionEvent::TermReported(2000));
    sim.until(|sim| sim.is_active(1));
    assert!(sim.term(1) > 2000);
}

#[test]
fn exhausted_terms_prevent_promotion() {
    let mut sim = Scenario::new(1);
    sim.world.hosts[0].term = crate::locks::MAX_TERM;
    sim.node(Start, 0);
    sim.always(3000, |sim| sim.mode(0) == ServingMode::Defer);
    assert!(sim.count(|effect| effect == Effect::Notice(Notice::TermsExhausted)) > 0);
}

#[test]
fn failover_exceeds_a_term_started_for_more_tokens() {
    let mut sim = Scenario::converged(2);
    let first = sim.term(0);

    sim.inject(0, ElectionEvent::LowOnTokens(true));
    sim.always(0, |sim| sim.world.serving() == [0]);
    sim.inject(0, ElectionEvent::LowOnTokens(false));
    sim.always(3000, |sim| sim.world.serving() == [0]);
    assert_eq!((sim.term(0), sim.term_advances()), (first + 1, 1));

    sim.node(Crash, 0);
    sim.until_serving(1);
    assert!(sim.term(1) > first + 1);
}

/// Completes each term write of `node` only after it has timed out, until `done` holds.
#[track_caller]
fn write_slowly(sim: &mut Scenario, node: usize, done: impl Fn(&Scenario) -> bool) {
    sim.world.hosts[node].disk = Disk::Hung;
    sim.until(|sim| !sim.world.node(node).expect("up").writes.is_empty());
    sim.run(4000);
    sim.step(Step::FinishWrite(node));
    sim.run(0);
    assert!(done(sim), "{}", sim.world);
}

#[test]
fn late_write_completes_a_start_and_an_advance() {
    let mut sim = Scenario::new(1);
    sim.node(Start, 0);
    write_slowly(&mut sim, 0, |sim| sim.world.serving() == [0]);
    sim.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    write_slowly(&mut sim, 0, |sim| {
        sim.world.serving() == [0] && sim.term(0) == HIGH_TERM + 1
    });
}

#[test]
fn late_write_completes_a_failover_and_a_preemption() {
    let mut sim = Scenario::converged(2);
    sim.node(Crash, 0);
    write_slowly(&mut sim, 1, |sim| sim.world.serving() == [1]);
    sim.node(Start, 0);
    write_slowly(&mut sim, 0, |sim| sim.world.serving() == [0]);
}

#[test]
fn term_far_behind_the_wall_clock_is_not_used() {
    let mut sim = Scenario::new(1);
    sim.world.hosts[0].disk = Disk::Failing;
    sim.node(Start, 0);
    sim.run(500);

    // The node tests its disk by writing term 1, while the model's wall clock reads 100.
    sim.step(Step::RepairDisk(0));
    sim.until_serving(0);
    assert!(sim.term(0) >= 100);
}

#[test]
fn renewal_does_not_delay_a_handoff() {
    let mut sim = Scenario::converged(2);
    sim.inject(0, ElectionEvent::RenewalDue(true));
    sim.node(Shutdown, 0);
    assert_eq!(sim.until_serving(1), 0);
    assert_eq!(sim.term_advances(), 0);
}
