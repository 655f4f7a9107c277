//! Reconciliation after a split brain.

use crate::fixture::*;

#[test]
fn key_stays_held_until_both_grants_end() {
    let (mut f, [a, b]) = setup();
    let (own, theirs) = (f.hold(a, "k"), foreign(3, "k", 5));
    f.queue(b, "k", None);
    f.engine.merge_grant(f.now, &theirs);
    assert_eq!(f.row("k").token, theirs.token);
    assert_eq!(f.standby().contents(), f.contents());
    f.engine.advance_term(f.now, term(2)).unwrap();
    assert!(f.release("k", own));
    f.expect_grant_after(theirs.remaining.0, b);
}

#[test]
fn same_request_keeps_higher_token() {
    let (mut f, [a]) = setup();
    granted(f.request(a, "k", tag(1, 0)));
    for counter in [9, 3, 9] {
        f.engine.merge_grant(f.now, &foreign(1, "k", counter));
        f.engine.check_invariants();
        let grants: Vec<_> = f.engine.table().grants(f.now).collect();
        assert_eq!(grants, [foreign(1, "k", 9)]);
    }
}

#[test]
fn same_token_keeps_later_deadline() {
    let (mut f, [a]) = setup();
    let token = f.hold(a, "k").token;
    let mut grant = f.engine.table().grant(f.now, key("k"), token).unwrap();
    for (remaining, expected) in [(1, LEASE), (2 * LEASE, 2 * LEASE)] {
        grant.remaining = Millis(remaining);
        f.engine.merge_grant(f.now, &grant);
        assert_eq!(f.row("k").remaining, Millis(expected));
    }
}

#[test]
fn waiter_receives_its_foreign_grant() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    let theirs = foreign(2, "k", 5);
    f.engine.merge_grant(f.now, &theirs);
    assert_eq!(f.expect_grant(b).token, theirs.token);
    assert_eq!(f.standby().row("k").waiters, 0);
}

#[test]
fn release_must_match_key_and_user() {
    for (name, only_user, known, ends) in [
        ("k", None, true, true),
        ("k", user(1), true, true),
        ("k", user(2), true, false),
        ("other", None, false, false),
    ] {
        let (mut f, []) = setup();
        let grant = foreign(1, "k", 5);
        let release = ReleaseTombstone {
            token: grant.token,
            key: key(name).to_key(),
            only_user,
        };
        assert!(!f.engine.merge_release(f.now, &release));
        f.engine.merge_grant(f.now, &grant);
        assert_eq!(release.matches(&grant), ends);
        assert_eq!(f.engine.merge_release(f.now, &release), known);
        assert_eq!(f.engine.stats().held == 0, ends);
    }
}
