//! Reconciliation after a split brain.

use crate::fixture::*;

#[test]
fn key_stays_held_until_both_grants_end() {
    let (mut f, [a, b]) = setup();
    let own = f.hold(a, "k");
    let theirs = foreign(3, "k", 5);
    f.queue(b, "k", None);

    f.merge(&theirs);
    assert_eq!((f.row("k").token, f.row("k").holders), (own.token, 2));
    assert_eq!(f.standby().contents(), f.contents());

    f.engine.advance_term(f.now, term(2)).unwrap();
    assert!(f.release("k", own));
    f.expect_grant_after(theirs.remaining.0, b);
}

#[test]
fn same_request_keeps_latest_attempt() {
    // The own grant is attempt 1. `expected` tells whether it and the merged grant remain.
    for (attempt, expected) in [(0, [true, false]), (1, [true, true]), (2, [false, true])] {
        let (mut f, [a]) = setup();
        let own = granted(f.request(a, "k", tag(1, 1)));
        let mut theirs = foreign(1, "k", 5);
        theirs.tag = tag(1, attempt);

        f.merge(&theirs);
        let holds = |token| f.engine.table().grant_id(key("k"), token).is_some();
        assert_eq!([own.token, theirs.token].map(holds), expected);
    }
}

#[test]
fn same_token_keeps_later_deadline() {
    let (mut f, [a]) = setup();
    let token = f.hold(a, "k").token;
    let mut grant = f.engine.table().grant(f.now, key("k"), token).unwrap();
    for (remaining, expected) in [(1, LEASE), (2 * LEASE, 2 * LEASE)] {
        grant.remaining = Millis(remaining);
        f.merge(&grant);
        assert_eq!(f.row("k").remaining, Millis(expected));
    }
}

#[test]
fn same_token_keeps_later_attempt() {
    let (mut f, [a]) = setup();
    let token = granted(f.request(a, "k", tag(1, 1))).token;
    let copy = |f: &Fixture| f.engine.table().grant(f.now, key("k"), token).unwrap();

    for (attempt, expected) in [(0, 1), (2, 2)] {
        let mut theirs = copy(&f);
        theirs.tag = tag(1, attempt);
        f.merge(&theirs);
        assert_eq!(copy(&f).tag, tag(1, expected));
    }
    assert_eq!(f.standby().contents(), f.contents());
}

#[test]
fn retry_waits_for_other_holder() {
    for merge_first in [false, true] {
        let (mut f, [a, b]) = setup();
        let own = f.hold(a, "k");
        let theirs = foreign(2, "k", 5);
        if merge_first {
            f.merge(&theirs);
        }
        f.queue(b, "k", tag(1, 1));
        f.merge(&theirs);

        assert_eq!(f.completions(), []);
        assert!(f.release("k", own));
        assert_ne!(f.expect_grant(b).token, theirs.token);
    }
}

#[test]
fn grant_replaces_superseded_waiter() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));

    let mut theirs = foreign(2, "k", 5);
    theirs.tag = tag(1, 1);
    f.merge(&theirs);

    assert_eq!(f.completions(), []);
    assert!(f.engine.table().grant_id(key("k"), theirs.token).is_some());
    assert_eq!(f.row("k").waiters, 0);
}

/// The client has retried on the other side, and has received and released the key there.
#[test]
fn superseded_waiter_gets_no_grant() {
    let (mut f, [a, b, c]) = setup();
    let held = f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    f.queue(c, "k", tag(1, 0));

    let later_attempt = Record::DedupInserted {
        request: RequestId {
            client: ClientId([2; 16]),
            number: 1,
        },
        user: user(2),
        attempt: 1,
        age: Millis(0),
    };
    f.engine.merge(f.now, later_attempt);

    assert!(f.release("k", held));
    f.expect_grant(c);
    assert_eq!(f.row("k").waiters, 0);
}

#[test]
fn only_release_leaves_tombstone() {
    let (mut f, [a]) = setup();
    let released = f.hold(a, "released");
    let expired = f.hold(a, "expired");
    let copies: Vec<_> = f.engine.table().grants(f.now).collect();

    f.release("released", released);
    f.advance(LEASE);
    copies.iter().for_each(|grant| f.merge(grant));

    assert_eq!(f.engine.stats().held, 1);
    assert_eq!(f.row("expired").token, expired.token);
}

#[test]
fn merged_release_waits_while_paused() {
    let (mut f, [a, b]) = setup();
    let first = f.hold(a, "k").token;
    let last = f.hold(a, "other").token;
    f.queue(b, "k", None);
    f.engine.set_paused(true);

    // The sweep of the table takes two steps, and the key is granted only after the pause.
    f.engine
        .merge(f.now, Record::TokensReleased { first, last });
    assert_eq!(f.engine.finish_merge(f.now, 0, 1), Some(1));
    assert_eq!(f.engine.stats().held, 1);
    assert_eq!(f.engine.finish_merge(f.now, 1, 2), None);
    f.advance(1);
    assert_eq!(f.engine.stats().held, 0);

    f.engine.set_paused(false);
    f.advance(0);
    f.expect_grant(b);
}

#[test]
fn release_must_match_key_and_user() {
    for (name, only_user, ends) in [
        ("k", None, true),
        ("k", user(1), true),
        ("k", user(2), false),
        ("other", None, false),
    ] {
        for grant_first in [false, true] {
            let (mut f, []) = setup();
            let grant = foreign(1, "k", 5);
            if grant_first {
                f.merge(&grant);
            }

            let release = StaleRelease::new(key(name), only_user, false);
            f.engine.remember_release(f.now, grant.token, release);
            f.merge(&grant);
            assert_eq!(f.engine.stats().held == 0, ends);
        }
    }
}

#[test]
fn release_of_unissued_token_is_ignored() {
    let (mut f, [a]) = setup();
    let next = Token::new(f.hold(a, "first").token.get() + 1).unwrap();
    let release = StaleRelease::new(key("k"), None, false);
    f.engine.remember_release(f.now, next, release);

    f.hold(a, "k");
    f.merge(&foreign(2, "other", 1));
    assert_eq!(f.row("k").token, next);
}
