//! Reconciliation after a split brain.

use crate::fixture::*;

#[test]
fn key_stays_held_until_both_grants_end() {
    let (mut node, [a, b]) = setup();
    let own = node.hold(a, "k");
    let theirs = foreign(3, "k", 5);
    node.queue(b, "k", None);

    node.merge(&theirs);
    assert_eq!(node.row("k").token, own.token);
    assert_eq!(node.row("k").holders, 2);
    assert_eq!(node.standby().contents(), node.contents());

    node.advance_term();
    assert!(node.release("k", own));
    node.expect_grant_after(theirs.remaining.0, b);
}

#[test]
fn same_request_keeps_latest_attempt() {
    // The own grant is attempt 1. `expected` tells whether it and the merged grant remain.
    for (attempt, expected) in [(0, [true, false]), (1, [true, true]), (2, [false, true])] {
        let (mut node, [a]) = setup();
        let own = granted(node.request(a, "k", tag(1, 1)));
        let mut theirs = foreign(1, "k", 5);
        theirs.tag = tag(1, attempt);

        node.merge(&theirs);
        let holds = |token| node.engine.table().grant_id(key("k"), token).is_some();
        assert_eq!([own.token, theirs.token].map(holds), expected);
    }
}

#[test]
fn grant_of_a_superseded_attempt_is_merged_only_if_it_was_renewed() {
    /// The age of the merged grant, in milliseconds.
    const AGE: u64 = 100;

    // Attempt 1 has finished here.
    for (attempt, is_renewed, is_merged) in [(0, false, false), (0, true, true), (1, false, true)] {
        let (mut node, [a]) = setup();
        let own = granted(node.request(a, "k", tag(1, 1)));
        assert!(node.release("k", own));

        let mut theirs = foreign(1, "k", 5);
        theirs.tag = tag(1, attempt);
        theirs.age = Millis(AGE);
        theirs.remaining = Millis(theirs.lease.0 - if is_renewed { 0 } else { AGE });

        node.merge(&theirs);
        let merged = node.engine.table().grant_id(key("k"), theirs.token);
        assert_eq!(merged.is_some(), is_merged, "{attempt}, {is_renewed}");
    }
}

#[test]
fn copy_of_the_same_attempt_cancels_a_revocation() {
    let (mut node, [a]) = setup();
    let grant = granted(node.request(a, "k", tag(1, 0)));
    let table = node.engine.table();
    let copy = table.grant(node.now, key("k"), grant.token).unwrap();

    // This node could not deliver the grant, but the other node may have answered a resend.
    node.disconnect(a, &[grant]);
    node.merge(&copy);

    node.advance(2 * GRACE);
    assert!(node.engine.table().holds(grant));
}

#[test]
fn same_token_keeps_later_deadline() {
    let (mut node, [a]) = setup();
    let token = node.hold(a, "k").token;
    let mut grant = node
        .engine
        .table()
        .grant(node.now, key("k"), token)
        .unwrap();

    // The other side's copy of the grant ends earlier, and then later.
    for (remaining, expected) in [(1, LEASE), (2 * LEASE, 2 * LEASE)] {
        grant.remaining = Millis(remaining);
        node.merge(&grant);
        assert_eq!(node.row("k").remaining, Millis(expected));
    }
}

#[test]
fn same_token_keeps_later_attempt() {
    let (mut node, [a]) = setup();
    let token = granted(node.request(a, "k", tag(1, 1))).token;
    let copy = |node: &Fixture| {
        node.engine
            .table()
            .grant(node.now, key("k"), token)
            .unwrap()
    };

    // The own copy has attempt 1. The other side's has an earlier one, and then a later one.
    for (attempt, expected) in [(0, 1), (2, 2)] {
        let mut theirs = copy(&node);
        theirs.tag = tag(1, attempt);
        node.merge(&theirs);
        assert_eq!(copy(&node).tag, tag(1, expected));
    }
    assert_eq!(node.standby().contents(), node.contents());
}

/// The other side granted the retried request, but this side has its own holder. The retry must not
/// receive the merged grant, whether it arrives before the merge or after it.
#[test]
fn retry_waits_for_other_holder() {
    for merge_first in [false, true] {
        let (mut node, [a, b]) = setup();
        let own = node.hold(a, "k");
        let theirs = foreign(2, "k", 5);
        if merge_first {
            node.merge(&theirs);
        }
        node.queue(b, "k", tag(1, 1));
        // In the second case this repeats the merge, which must not change the outcome.
        node.merge(&theirs);

        assert_eq!(node.completions(), []);
        assert!(node.release("k", own));
        assert_ne!(node.expect_grant(b).token, theirs.token);
    }
}

/// The client has retried on the other side, and has received the key there.
#[test]
fn grant_replaces_superseded_waiter() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));

    let mut theirs = foreign(2, "k", 5);
    theirs.tag = tag(1, 1);
    node.merge(&theirs);

    assert_eq!(node.completions(), []);
    let merged = node.engine.table().grant_id(key("k"), theirs.token);
    assert!(merged.is_some());
    assert_eq!(node.row("k").waiters, 0);
}

/// The client has retried on the other side, and has received and released the key there.
#[test]
fn superseded_waiter_gets_no_grant() {
    let (mut node, [a, b, c]) = setup();
    let held = node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));
    node.queue(c, "k", tag(1, 0));

    let later_attempt = Record::DedupInserted {
        request: RequestId {
            client: ClientId([2; 16]),
            number: 1,
        },
        user: user(2),
        attempt: 1,
        age: Millis(0),
    };
    node.engine.merge(node.now, later_attempt);

    assert!(node.release("k", held));
    node.expect_grant(c);
    assert_eq!(node.row("k").waiters, 0);
}

/// A merge restores a grant that has expired here, because the other side may have renewed it.
#[test]
fn only_release_leaves_tombstone() {
    let (mut node, [a]) = setup();
    let released = node.hold(a, "released");
    let expired = node.hold(a, "expired");
    let copies: Vec<_> = node.engine.table().grants(node.now).collect();

    node.release("released", released);
    node.advance(LEASE);
    for grant in &copies {
        node.merge(grant);
    }

    assert_eq!(node.engine.stats().held, 1);
    assert_eq!(node.row("expired").token, expired.token);
}

#[test]
fn key_freed_by_merge_is_granted_only_after_pause() {
    // The table has a slot for each of the two grants, and one for the waiter.
    const SLOTS: usize = 3;
    // The number of slots that the first step of the sweep visits.
    const FIRST_STEP: usize = 1;

    let (mut node, [a, b]) = setup();
    let first = node.hold(a, "k").token;
    let last = node.hold(a, "other").token;
    node.queue(b, "k", None);
    node.engine.set_paused(true);

    // The other side has released both grants.
    let tombstone = Record::TokensReleased { first, last };
    node.engine.merge(node.now, tombstone);

    // The sweep of the table takes two steps. The first ends only the grant of `k`.
    let next_slot = node.engine.finish_merge(node.now, 0, FIRST_STEP);
    assert_eq!(next_slot, Some(FIRST_STEP));
    assert_eq!(node.engine.stats().held, 1);

    let rest = SLOTS - FIRST_STEP;
    assert_eq!(node.engine.finish_merge(node.now, FIRST_STEP, rest), None);

    // The key is free, but its waiter is not served while the engine is paused.
    node.advance(1);
    assert_eq!(node.engine.stats().held, 0);

    node.engine.set_paused(false);
    node.run_due_work();
    node.expect_grant(b);
}

#[test]
fn release_must_match_key_and_user() {
    // The key that the release names, the only user whose grant it may end, and whether it ends
    // client 1's grant of `k`.
    for (name, only_user, ends) in [
        ("k", None, true),
        ("k", user(1), true),
        ("k", user(2), false),
        ("other", None, false),
    ] {
        for grant_first in [false, true] {
            let (mut node, []) = setup();
            let grant = foreign(1, "k", 5);
            if grant_first {
                node.merge(&grant);
            }

            // The merge either brings the grant or, if it is already here, sweeps the table.
            let force = false;
            let release = StaleRelease::new(key(name), only_user, force);
            node.engine.remember_release(node.now, grant.token, release);
            node.merge(&grant);

            let ended = node.engine.stats().held == 0;
            assert_eq!(ended, ends, "{name}, {only_user:?}, {grant_first}");
        }
    }
}

/// Tokens are predictable. A tombstone for the next one would end that grant in the next merge.
#[test]
fn release_of_unissued_token_is_ignored() {
    let (mut node, [a]) = setup();
    let first = node.hold(a, "first").token;
    let next = Token::new(first.get() + 1).unwrap();
    let only_user = None;
    let force = false;
    let release = StaleRelease::new(key("k"), only_user, force);
    node.engine.remember_release(node.now, next, release);

    // The token is issued, and survives the sweep that follows any merge.
    node.hold(a, "k");
    node.merge(&foreign(2, "other", 1));
    assert_eq!(node.row("k").token, next);
}
