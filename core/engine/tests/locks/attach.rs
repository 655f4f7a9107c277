//! Taking over a grant by its token.

use crate::fixture::*;

/// Attaches to a grant of `k`, with a lease of 1 s.
fn attach(f: &mut Fixture, from: ConnectionId, token: Token, tag: Option<Tag>) -> Option<Token> {
    let lease = Millis(1000);
    let result = f.engine.attach(f.now, from, key("k"), token, lease, tag);
    f.engine.check_invariants();
    result.unwrap()
}

#[test]
fn only_one_attach_succeeds() {
    let (mut f, [a, b, c]) = setup();
    let old = f.hold(a, "k");
    f.queue(a, "k", None);

    let new = attach(&mut f, b, old.token, tag(1, 0)).unwrap();
    assert!(new > old.token);

    assert_eq!(attach(&mut f, c, old.token, tag(1, 0)), None);
    assert_eq!(attach(&mut f, b, old.token, tag(2, 0)), None);
    assert!(!f.renew("k", old, LEASE));
    assert!(!f.release("k", old));
    assert_eq!(f.standby().contents(), f.contents());

    // The waiter was not served in between, and the new lease applies.
    f.expect_grant_after(1000, a);
}

#[test]
fn retry_returns_new_token_and_renews() {
    let (mut f, [a, b]) = setup();
    let old = f.hold(a, "k").token;
    let new = attach(&mut f, b, old, tag(1, 0));
    f.advance(900);

    // The retry reaches either the same node or its successor.
    let mut successor = f.standby();
    successor.promote(Leases::Exact);
    for f in [&mut f, &mut successor] {
        let b = f.connect(2);
        assert_eq!(attach(f, b, old, tag(1, 1)), new);
        assert_eq!(f.row("k").remaining, Millis(1000));

        f.advance(1000);
        assert_eq!(attach(f, b, old, tag(1, 2)), None, "never takes a free key");
    }
}

#[test]
fn keeps_mode_value_and_min_hold() {
    let (mut f, [a, b]) = setup();
    let options = GrantOptions {
        min_hold: Millis(10_000),
        mode: Mode::Shared,
        value: Some(Value::new(b"v").unwrap()),
        ..Millis(LEASE).into()
    };
    let old = granted(f.submit(a, "k", options, Wait::No, None));
    f.queue(a, "k", None);
    f.advance(4000);

    let new = attach(&mut f, b, old.token, None).unwrap();
    let row = f.row("k");
    assert_eq!((row.mode, row.owner.user), (Mode::Shared, user(2)));
    assert_eq!(row.value.unwrap().decode(), b"v");

    f.release_holder("k");
    assert_eq!(attach(&mut f, b, new, None), None, "the grant is retained");

    // The minimum hold time still counts from the original grant.
    f.expect_grant_after(10_000 - 4000, a);
}

#[test]
fn merge_does_not_restore_old_token() {
    let (mut f, [a, b]) = setup();
    let old = f.hold(a, "k").token;
    let copy = f.engine.table().grant(f.now, key("k"), old).unwrap();
    attach(&mut f, b, old, tag(1, 0)).unwrap();

    f.merge(&copy);
    assert_eq!(f.row("k").holders, 1);
}

#[test]
fn only_winner_of_conflict_can_be_attached() {
    let (mut f, [a, b]) = setup();
    let loser = f.hold(a, "k").token;
    let winner = foreign(3, "k", 5);
    f.merge(&winner);
    f.engine.advance_term(f.now, term(2)).unwrap();
    f.advance(0);

    assert_eq!(attach(&mut f, b, loser, tag(1, 0)), None);
    let new = attach(&mut f, b, winner.token, tag(2, 0)).unwrap();
    assert_eq!(attach(&mut f, b, winner.token, tag(2, 1)), Some(new));
    assert_eq!(f.row("k").token, new);
}

#[test]
fn attach_during_conflict_scan_leaves_one_holder() {
    let (mut f, [a, b]) = setup();
    let lower = f.hold(a, "k").token;
    let higher = foreign(3, "k", 5);
    f.merge(&higher);
    f.engine.advance_term(f.now, term(2)).unwrap();

    // The scan has passed the higher token.
    f.handle_timeout(4);
    attach(&mut f, b, lower, tag(1, 0)).unwrap();
    f.advance(0);
    assert!(!f.engine.renew(f.now, key("k"), higher.token, Millis(1)));
}

#[test]
fn leader_stays_the_leader() {
    let (mut f, [a, b]) = setup();
    let options = GrantOptions {
        campaign: true,
        ..Millis(LEASE).into()
    };
    let result = f.submit(a, "k", options, Wait::No, None);

    let new = attach(&mut f, b, granted(result).token, None);
    let standby = f.standby();
    let leader = standby.engine.table().leader(key("k"));
    assert_eq!(leader.map(|leader| leader.token), new);
}

#[test]
fn retry_ends_one_grant_although_attaches_reuse_its_tag() {
    let (mut f, [a]) = setup();
    let acquire = |f: &mut Fixture, tag| {
        let options = GrantOptions {
            min_hold: Millis(10_000),
            mode: Mode::Shared,
            ..Millis(LEASE).into()
        };
        granted(f.submit(a, "k", options, Wait::No, tag))
    };

    // Ten holders get the same tag, and then a lease of 1 s that runs out.
    for _ in 0..10 {
        let old = acquire(&mut f, None).token;
        attach(&mut f, a, old, tag(1, 0)).unwrap();
    }
    f.advance(2000);

    // The retry replaces one of the retained grants with a new one.
    acquire(&mut f, tag(1, 0));
    assert_eq!(f.row("k").holders, 10);
}
