//! Term advances that peers, clients or the token counter cause.

use super::scenario::*;

#[test]
fn overtaken_term_is_skipped() {
    let mut s = Scenario::converged(1);
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM + 1));
    s.until_serving(0);
    assert_eq!(s.term(0), HIGH_TERM + 2);
}

/// Node 0 is active, and node 2 has reported `term` to it as a standby of `active`.
fn reported_by_standby(active: usize, term: u32) -> Scenario {
    let mut s = Scenario::converged(3);
    let heartbeat = Heartbeat {
        term,
        active: Some((id(active), s.election(active).incarnation())),
        ..s.election(2).heartbeat()
    };
    s.inject_heartbeat(2, 0, heartbeat);
    s.run(1000);
    s
}

#[test]
fn term_of_own_standby_is_overtaken() {
    let s = reported_by_standby(0, HIGH_TERM);
    assert_eq!(s.term(0), HIGH_TERM + 1);
}

#[test]
fn term_of_a_rivals_standby_only_bounds_the_next_term() {
    let mut s = reported_by_standby(1, HIGH_TERM);
    assert_eq!(s.term_advances(), 0);

    s.inject(0, ElectionEvent::LowOnTokens(true));
    s.run(0);
    assert_eq!(s.term(0), HIGH_TERM + 1);
}

#[test]
fn excluded_node_starts_a_term_when_it_resumes() {
    let mut s = Scenario::converged(1);
    s.inject(0, ElectionEvent::Excluded(true));
    s.always(1000, |s| s.world.serving().is_empty());

    let term = s.term(0);
    s.inject(0, ElectionEvent::Excluded(false));
    assert_eq!(s.until_serving(0), 0);
    assert!(s.term(0) > term);
}

#[test]
fn reported_terms_are_rate_limited() {
    let mut s = Scenario::converged(2);
    for term in (1000..=2000).step_by(10) {
        s.inject(1, ElectionEvent::TermReported(term));
        s.run(100);
        assert_eq!(s.mode(0), ServingMode::Serve);
    }

    // About 11 s pass in all, and the node advances its term at most once per second.
    s.run(1000);
    assert!(s.term_advances() <= 12);
    assert!(s.term(0) > 2000);
}

#[test]
fn promotion_exceeds_reported_term() {
    let mut s = Scenario::converged(2);
    s.node(Crash, 0);
    s.inject(1, ElectionEvent::TermReported(1000));
    s.until(|s| s.election(1).node_state() == NodeState::Candidate);

    s.inject(1, ElectionEvent::TermReported(2000));
    s.until(|s| s.is_active(1));
    assert!(s.term(1) > 2000);
}

#[test]
fn exhausted_terms_prevent_promotion() {
    let mut s = Scenario::new(1);
    s.world.hosts[0].term = crate::locks::MAX_TERM;
    s.node(Start, 0);
    s.always(3000, |s| s.mode(0) == ServingMode::Defer);
    assert!(s.count(|effect| effect == Effect::Notice(Notice::TermsExhausted)) > 0);
}

#[test]
fn failover_exceeds_a_term_started_for_more_tokens() {
    let mut s = Scenario::converged(2);
    let first = s.term(0);

    s.inject(0, ElectionEvent::LowOnTokens(true));
    s.always(0, |s| s.world.serving() == [0]);
    s.inject(0, ElectionEvent::LowOnTokens(false));
    s.always(3000, |s| s.world.serving() == [0]);
    assert_eq!((s.term(0), s.term_advances()), (first + 1, 1));

    s.node(Crash, 0);
    s.until_serving(1);
    assert!(s.term(1) > first + 1);
}

/// Completes each term write of `node` only after it has timed out, until `done` holds.
#[track_caller]
fn write_slowly(s: &mut Scenario, node: usize, done: impl Fn(&Scenario) -> bool) {
    s.world.hosts[node].disk = Disk::Hung;
    s.until(|s| !s.world.node(node).expect("up").writes.is_empty());
    s.run(4000);
    s.step(Step::FinishWrite(node));
    s.run(0);
    assert!(done(s), "{}", s.world);
}

#[test]
fn late_write_completes_a_start_and_an_advance() {
    let mut s = Scenario::new(1);
    s.node(Start, 0);
    write_slowly(&mut s, 0, |s| s.world.serving() == [0]);
    s.inject(0, ElectionEvent::TermSeen(HIGH_TERM));
    write_slowly(&mut s, 0, |s| {
        s.world.serving() == [0] && s.term(0) == HIGH_TERM + 1
    });
}

#[test]
fn late_write_completes_a_failover_and_a_preemption() {
    let mut s = Scenario::converged(2);
    s.node(Crash, 0);
    write_slowly(&mut s, 1, |s| s.world.serving() == [1]);
    s.node(Start, 0);
    write_slowly(&mut s, 0, |s| s.world.serving() == [0]);
}

#[test]
fn term_far_behind_the_wall_clock_is_not_used() {
    let mut s = Scenario::new(1);
    s.world.hosts[0].disk = Disk::Failing;
    s.node(Start, 0);
    s.run(500);

    // The node tests its disk by writing term 1, while the model's wall clock reads 100.
    s.step(Step::RepairDisk(0));
    s.until_serving(0);
    assert!(s.term(0) >= 100);
}

#[test]
fn renewal_does_not_delay_a_handoff() {
    let mut s = Scenario::converged(2);
    s.inject(0, ElectionEvent::RenewalDue(true));
    s.node(Shutdown, 0);
    assert_eq!(s.until_serving(1), 0);
    assert_eq!(s.term_advances(), 0);
}
