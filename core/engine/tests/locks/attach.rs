//! Taking over a grant by its token.

use crate::fixture::*;

const NEW_LEASE: u64 = 1000;
const MIN_HOLD: u64 = 10_000;

/// Attaches to a grant of `k` with `NEW_LEASE`, and returns the new token unless `token` is stale.
fn attach(node: &mut Fixture, from: ConnectionId, token: Token, tag: Option<Tag>) -> Option<Token> {
    let lease = Millis(NEW_LEASE);
    let result = node
        .engine
        .attach(node.now, from, key("k"), token, lease, tag);
    node.engine.check_invariants();
    result.unwrap()
}

#[test]
fn only_one_attach_succeeds() {
    let (mut node, [a, b, c]) = setup();
    let old = node.hold(a, "k");
    node.queue(a, "k", None);

    let new = attach(&mut node, b, old.token, tag(1, 0)).unwrap();
    assert!(new > old.token);

    // The old token is stale, for other clients and for other requests of the new holder.
    assert_eq!(attach(&mut node, c, old.token, tag(1, 0)), None);
    assert_eq!(attach(&mut node, b, old.token, tag(2, 0)), None);
    assert!(!node.renew("k", old, LEASE));
    assert!(!node.release("k", old));
    assert_eq!(node.standby().contents(), node.contents());

    // The waiter was not served in between, and the new lease applies.
    node.expect_grant_after(NEW_LEASE, a);
}

#[test]
fn retry_returns_new_token_and_renews() {
    let (mut node, [a, b]) = setup();
    let old = node.hold(a, "k").token;
    let new = attach(&mut node, b, old, tag(1, 0));

    // Most of the lease passes, so that a renewal is visible.
    node.advance(NEW_LEASE - 100);

    // The retry reaches either the same node or its successor.
    let mut successor = node.standby();
    successor.promote(Leases::Exact);
    for node in [&mut node, &mut successor] {
        let b = node.connect(2);
        assert_eq!(attach(node, b, old, tag(1, 1)), new);
        assert_eq!(node.row("k").remaining, Millis(NEW_LEASE));

        node.advance(NEW_LEASE);
        assert_eq!(
            attach(node, b, old, tag(1, 2)),
            None,
            "never takes a free key"
        );
    }
}

#[test]
fn keeps_mode_value_and_min_hold() {
    const BEFORE_ATTACH: u64 = 4000;
    let (mut node, [a, b]) = setup();
    let options = GrantOptions {
        min_hold: Millis(MIN_HOLD),
        mode: Mode::Shared,
        value: Some(Value::new(b"v").unwrap()),
        ..Millis(LEASE).into()
    };
    let old = granted(node.submit(a, "k", options, Wait::No, None));
    node.queue(a, "k", None);
    node.advance(BEFORE_ATTACH);

    let new = attach(&mut node, b, old.token, None).unwrap();
    let row = node.row("k");
    assert_eq!((row.mode, row.owner.user), (Mode::Shared, user(2)));
    assert_eq!(row.value.unwrap().decode(), b"v");

    // After a release, the minimum hold time keeps the grant in the table, but its token is stale.
    node.release_holder("k");
    assert_eq!(
        attach(&mut node, b, new, None),
        None,
        "the grant is retained"
    );

    // The minimum hold time still counts from the original grant.
    node.expect_grant_after(MIN_HOLD - BEFORE_ATTACH, a);
}

/// The other side of a split brain still has the grant as it was before the attach.
#[test]
fn merge_does_not_restore_old_token() {
    let (mut node, [a, b]) = setup();
    let old = node.hold(a, "k").token;
    let copy = node.engine.table().grant(node.now, key("k"), old).unwrap();
    let new = attach(&mut node, b, old, tag(1, 0)).unwrap();

    node.merge(&copy);
    assert_eq!(node.row("k").holders, 1);
    assert_eq!(node.row("k").token, new);
}

#[test]
fn only_winner_of_conflict_can_be_attached() {
    let (mut node, [a, b]) = setup();
    let loser = node.hold(a, "k").token;
    let winner = foreign(3, "k", 5);
    node.merge(&winner);
    node.advance_term();
    node.run_due_work();

    assert_eq!(attach(&mut node, b, loser, tag(1, 0)), None);
    let new = attach(&mut node, b, winner.token, tag(2, 0)).unwrap();
    assert_eq!(attach(&mut node, b, winner.token, tag(2, 1)), Some(new));
    assert_eq!(node.row("k").token, new);
}

#[test]
fn attach_during_conflict_scan_leaves_one_holder() {
    let (mut node, [a, b]) = setup();
    let lower = node.hold(a, "k").token;
    let higher = foreign(3, "k", 5);
    node.merge(&higher);
    node.advance_term();

    // The conflict scan spends one unit to start and one to visit the higher token, and then stops.
    // It gets half of the step's budget.
    let scan_budget = 2;
    node.handle_timeout(2 * scan_budget);
    let new = attach(&mut node, b, lower, tag(1, 0)).unwrap();
    node.run_due_work();

    // The new token is from term 2, so it now outranks the merged one.
    let mut renew = |token| node.engine.renew(node.now, key("k"), token, Millis(1));
    assert!(!renew(higher.token));
    assert!(renew(new));
}

#[test]
fn leader_stays_the_leader() {
    let (mut node, [a, b]) = setup();
    let options = GrantOptions {
        campaign: true,
        ..Millis(LEASE).into()
    };
    let old = granted(node.submit(a, "k", options, Wait::No, None));

    let new = attach(&mut node, b, old.token, None).unwrap();
    let standby = node.standby();
    let leader = standby.engine.table().leader(key("k"));
    assert_eq!(leader.map(|leader| leader.token), Some(new));
}

/// A retry ends the retained grant of its earlier attempt. It must not end every grant that has its
/// tag.
#[test]
fn retry_ends_one_grant_although_attaches_reuse_its_tag() {
    const HOLDERS: u64 = 10;
    let (mut node, [a]) = setup();
    let acquire = |node: &mut Fixture, tag| {
        let options = GrantOptions {
            min_hold: Millis(MIN_HOLD),
            mode: Mode::Shared,
            ..Millis(LEASE).into()
        };
        granted(node.submit(a, "k", options, Wait::No, tag))
    };

    // All attaches use the same tag. Their short leases run out, so the grants are only retained.
    let mut attached = Vec::new();
    for _ in 0..HOLDERS {
        let old = acquire(&mut node, None).token;
        let new = attach(&mut node, a, old, tag(1, 0)).unwrap();
        attached.push(new);
    }
    node.advance(2 * NEW_LEASE);
    assert_eq!(node.row("k").holders, HOLDERS);

    // An acquire with that tag counts as a retry, and replaces one of the grants with a new one.
    let retried = acquire(&mut node, tag(1, 0));
    assert!(!attached.contains(&retried.token));
    assert_eq!(node.row("k").holders, HOLDERS);
}
