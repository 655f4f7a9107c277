//! Term advances that clients or the token counter cause.

use super::scenario::*;

#[test]
fn overtaken_term_is_skipped() {
    let mut s = Scenario::converged(1);
    s.inject(0, ElectionEvent::TermSeen(1000));
    s.inject(0, ElectionEvent::TermSeen(1001));
    s.until_serving(0);
    assert_eq!(s.term(0), 1002);
}

#[test]
fn reported_terms_are_rate_limited() {
    let mut s = Scenario::converged(2);
    for term in (1000..=2000).step_by(10) {
        s.inject(1, ElectionEvent::TermReported(term));
        s.run(100);
        assert_eq!(s.mode(0), ServingMode::Serve);
    }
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
