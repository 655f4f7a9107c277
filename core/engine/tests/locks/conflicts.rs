//! Incompatible holders after a merge (Clustering 19).

use crate::fixture::*;
use fairlock_protocol::Mode::{Exclusive, Shared};
use fairlock_protocol::Permits;

fn permit(weight: u32, limit: u32) -> Mode {
    Mode::Permit(Permits::new(weight, limit).unwrap())
}

/// Merges grants of `k` with the token counters 1, 2 and so on. They are different requests of
/// client 3.
fn merge_all(node: &mut Fixture, modes: &[Mode]) {
    for (&mode, number) in modes.iter().zip(1..) {
        node.merge(&Grant {
            mode,
            tag: tag(number, 0),
            ..foreign(3, "k", number)
        });
    }
}

/// Returns whether each holder of `k` is valid, in token order.
fn valid(node: &Fixture) -> Vec<bool> {
    let holders = node.engine.table().holders(node.now, key("k"), None);
    holders.map(|row| row.state == GrantState::Held).collect()
}

/// Merges an exclusive grant of `k` that outranks the node's own, and returns it.
fn merge_winner(node: &mut Fixture) -> Grant {
    let winner = foreign(3, "k", 5);
    node.merge(&winner);
    node.advance_term();
    node.run_due_work();
    winner
}

#[test]
fn higher_token_wins() {
    let one_of = |limit| permit(1, limit);
    // The modes in token order, and whether each holder stays valid.
    let cases: &[(&[Mode], &[bool])] = &[
        (&[Exclusive; 3], &[false, false, true]),
        (&[Shared, Shared], &[true, true]),
        (&[Shared, Shared, Exclusive], &[false, false, true]),
        (&[Shared, Exclusive, Shared], &[true, false, true]),
        (&[one_of(2); 2], &[true, true]),
        (&[one_of(2); 4], &[false, false, true, true]),
        // Beside the highest token's weight of 2, a limit of 3 has room for 1 but not for 2.
        (
            &[one_of(3), permit(2, 3), permit(2, 3)],
            &[true, false, true],
        ),
        // A higher limit may have been admitted later.
        (&[one_of(1), one_of(3), one_of(3)], &[true, true, true]),
        // The first two do not fit together in either order, whatever the limit of the third.
        (&[one_of(1), permit(2, 2), one_of(9)], &[false, true, true]),
        // Permits are incompatible with the other modes.
        (&[Exclusive, one_of(2)], &[false, true]),
        (&[one_of(2), Shared], &[false, true]),
    ];

    for (modes, expected) in cases {
        let (mut node, []) = setup();
        merge_all(&mut node, modes);
        node.run_due_work();
        assert_eq!(valid(&node), *expected, "{modes:?}");

        let holders = node.engine.table().holders(node.now, key("k"), None);
        assert_eq!(holders.filter(|row| row.evicted).count(), 0, "{modes:?}");
        assert_eq!(node.standby().contents(), node.contents());
    }
}

/// Both sides granted the same request, whose client uses only one of the two tokens.
#[test]
fn request_is_not_its_own_rival() {
    for mode in [Exclusive, permit(1, 1)] {
        let (mut node, []) = setup();
        for counter in [1, 2] {
            node.merge(&Grant {
                mode,
                ..foreign(3, "k", counter)
            });
        }

        node.run_due_work();
        assert_eq!(valid(&node), [true, true]);
    }
}

#[test]
fn ended_grant_is_no_rival() {
    const PAUSE: u64 = 10;
    let retained = Grant {
        retained: Some(EndReason::Released),
        min_hold: Millis(FOREIGN_REMAINING),
        ..foreign(3, "k", 5)
    };
    let expired = Grant {
        remaining: Millis(PAUSE),
        ..foreign(3, "k", 5)
    };

    for higher in [retained, expired] {
        let (mut node, []) = setup();
        let leader = Grant {
            campaign: true,
            ..foreign(2, "k", 1)
        };

        // The higher grant has ended by the time that the conflict is resolved.
        node.engine.set_paused(true);
        node.merge(&leader);
        node.merge(&higher);
        node.advance(PAUSE);
        node.engine.set_paused(false);
        node.advance(1);

        let observed = node.engine.table().leader(key("k"));
        assert_eq!(observed.map(|leader| leader.token), Some(leader.token));
    }
}

#[test]
fn loser_is_reported_once_and_stays_stale() {
    let (mut node, [a, b]) = setup();
    let loser = node.hold(a, "k");
    let winner = merge_winner(&mut node);
    let by = winner.owner.clone();
    assert_eq!(node.ended(), [(loser.token, EndCause::Outranked { by })]);

    // A merge brings a copy from before the conflict, and the winner releases.
    let copy = node.engine.table().grant(node.now, key("k"), loser.token);
    node.merge(&Grant {
        outranked: false,
        ..copy.unwrap()
    });
    assert!(node.release_token("k", winner.token));
    node.run_due_work();
    assert_eq!(node.ended(), []);

    // The loser is now the only holder, but its token is stale here and after a failover.
    assert_eq!(node.attach(b, "k", loser.token), None);
    assert!(!node.renew("k", loser, LEASE));

    let mut standby = node.standby();
    standby.promote(Leases::Restart);
    assert!(!standby.renew("k", loser, LEASE));
}

/// The higher grant is still in the table, because `finish_merge` has not run since its tombstone
/// arrived. It must not outrank the lower one.
#[test]
fn released_grant_is_no_rival_before_the_merge_removes_it() {
    let (mut node, []) = setup();
    merge_all(&mut node, &[Exclusive, Exclusive]);

    // The other side has released the second of the two grants.
    let last = foreign(3, "k", 2).token;
    let tombstone = Record::TokensReleased { first: last, last };
    node.engine.merge(node.now, tombstone);
    node.run_due_work();
    assert_eq!(node.ended(), []);
}

#[test]
fn grant_that_the_other_side_outranked_becomes_stale() {
    let (mut node, []) = setup();

    // The same grant is merged twice: first as valid, then as outranked.
    for outranked in [false, true] {
        node.merge(&Grant {
            outranked,
            ..foreign(3, "k", 1)
        });
    }
    assert_eq!(valid(&node), [false]);
}

#[test]
fn loser_blocks_waiters_until_it_releases_or_expires() {
    for releases in [false, true] {
        let (mut node, [a, b]) = setup();
        let loser = node.hold(a, "k");
        let winner = merge_winner(&mut node);
        node.queue(b, "k", None);

        assert!(node.release_token("k", winner.token));
        assert_eq!(node.completions(), []);

        if releases {
            // The token is stale, so the release reports failure, but it frees the key.
            assert!(!node.release("k", loser));
            node.expect_grant(b);
        } else {
            node.expect_grant_after(LEASE, b);
        }

        // The loser's end is not reported a second time.
        let ended = node.ended();
        let reports = ended.iter().filter(|(token, _)| *token == loser.token);
        assert_eq!(reports.count(), 1);
    }
}

#[test]
fn retry_does_not_receive_outranked_grant() {
    let (mut node, [a]) = setup();
    let loser = granted(node.request(a, "k", tag(1, 0)));
    let winner = merge_winner(&mut node);
    node.release_token("k", winner.token);

    let retried = granted(node.request(a, "k", tag(1, 1)));
    assert_ne!(retried.token, loser.token);
}

/// The active node fails after the merge, but before it has scanned the key for conflicts.
#[test]
fn successor_resolves_unfinished_merge() {
    let (mut node, []) = setup();
    merge_all(&mut node, &[Exclusive, Exclusive]);
    let mut standby = node.standby();
    standby.promote(Leases::Restart);
    standby.run_due_work();
    assert_eq!(valid(&standby), [false, true]);
}

#[test]
fn many_losers_take_many_steps() {
    const READERS: usize = 100;
    const BUDGET: usize = READERS / 5;
    let (mut node, []) = setup();
    let mut modes = vec![Shared; READERS];
    modes.push(Exclusive);
    merge_all(&mut node, &modes);

    // One step outranks some of the readers, but stays within its budget.
    assert!(node.handle_timeout(BUDGET));
    let in_first_step = node.ended().len();
    assert!((1..BUDGET).contains(&in_first_step), "{in_first_step}");

    node.run_due_work();
    let in_later_steps = node.ended().len();
    assert_eq!(in_first_step + in_later_steps, READERS);
}
