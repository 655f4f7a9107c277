//! The minimum hold time.

use crate::fixture::*;

const MIN_HOLD: u64 = 10_000;
/// A lease that ends within the minimum hold time, unlike the default one.
const SHORT_LEASE: u64 = 1000;
/// The time that passes after a grant, so that a restart of its minimum hold time would show.
const ELAPSED: u64 = 100;

/// Sends an attempt of the client's request 1 for `k`, with `MIN_HOLD`.
fn request(node: &mut Fixture, from: ConnectionId, lease: u64, attempt: u32) -> AcquireResult {
    let options = GrantOptions {
        lease: Millis(lease),
        min_hold: Millis(MIN_HOLD),
        ..GrantOptions::default()
    };
    node.submit(from, "k", options, Wait::Forever, tag(1, attempt))
}

/// Grants `k` to `holder` with `MIN_HOLD`, and queues `waiter` for it.
fn hold_contended(
    node: &mut Fixture,
    holder: ConnectionId,
    waiter: ConnectionId,
    lease: u64,
) -> GrantId {
    let grant = granted(request(node, holder, lease, 0));
    node.queue(waiter, "k", None);
    grant
}

#[test]
fn release_retains_key() {
    let (mut node, [a, b]) = setup();
    let grant = hold_contended(&mut node, a, b, LEASE);
    node.advance(ELAPSED);
    assert!(node.release("k", grant));
    assert!(!node.release("k", grant));
    assert!(!node.renew("k", grant, LEASE));

    assert_eq!(node.row("k").remaining, Millis(MIN_HOLD - ELAPSED));
    node.expect_grant_after(MIN_HOLD - ELAPSED, b);
    let stats = node.engine.stats();
    assert_eq!((stats.released, stats.expired), (1, 0));
}

#[test]
fn expiry_retains_key() {
    let (mut node, [a, b]) = setup();
    let grant = hold_contended(&mut node, a, b, SHORT_LEASE);
    node.advance(SHORT_LEASE);
    assert!(!node.renew("k", grant, LEASE));
    assert!(!node.release("k", grant));

    node.expect_grant_after(MIN_HOLD - SHORT_LEASE, b);
    let stats = node.engine.stats();
    assert_eq!((stats.released, stats.expired), (0, 1));
}

#[test]
fn late_release_frees_key() {
    let (mut node, [a, b]) = setup();
    let grant = hold_contended(&mut node, a, b, LEASE);
    node.advance(MIN_HOLD);
    assert!(node.release("k", grant));
    node.expect_grant(b);
}

/// Neither the time in the queue nor a later retry moves the start of the minimum hold time.
#[test]
fn counts_from_grant() {
    let (mut node, [a, b]) = setup();
    node.hold(b, "k");
    assert_eq!(request(&mut node, a, LEASE, 0), Queued);
    node.expect_grant_after(LEASE, a);

    node.advance(ELAPSED);
    let grant = granted(request(&mut node, a, LEASE, 1));
    assert!(node.release("k", grant));
    assert_eq!(node.row("k").remaining, Millis(MIN_HOLD - ELAPSED));
}

#[test]
fn force_cancel_and_revocation_free_key() {
    enum Ending {
        ForcedRelease,
        Cancel,
        Revocation,
    }

    for ending in [Ending::ForcedRelease, Ending::Cancel, Ending::Revocation] {
        // The grant ends at once, just before its lease expires, or when it is already retained.
        for delay in [0, SHORT_LEASE - 1, SHORT_LEASE] {
            let (mut node, [a, b]) = setup();
            let grant = hold_contended(&mut node, a, b, SHORT_LEASE);
            node.advance(delay);

            match ending {
                Ending::ForcedRelease => {
                    let token = grant.token;
                    assert!(node.engine.force_release(node.now, CLOSED, key("k"), token));
                }
                Ending::Cancel => assert!(node.cancel(a, "k", tag(1, 1))),
                Ending::Revocation => {
                    node.disconnect(a, &[grant]);
                    node.advance(GRACE);
                }
            }
            node.expect_grant(b);
        }
    }
}

/// The retry shows that the client never received the grant, so the key is not retained for it.
#[test]
fn retry_after_expiry_is_a_new_request() {
    let (mut node, [a, b]) = setup();
    hold_contended(&mut node, a, b, SHORT_LEASE);
    node.advance(SHORT_LEASE);
    assert_eq!(request(&mut node, a, LEASE, 1), Queued);
    node.expect_grant(b);
}

/// The client gets an error instead of the grant, so the key is not retained for it.
#[test]
fn reply_delayed_past_expiry_frees_key() {
    let (mut node, [a, b]) = setup();
    let grant = hold_contended(&mut node, a, b, SHORT_LEASE);
    node.advance(SHORT_LEASE);
    assert!(!node.engine.restart_lease(node.now, grant));
    node.advance(1);
    node.expect_grant(b);
}

/// After a failover, a client repeats its release and then cancels its request (Clients 10).
#[test]
fn released_grant_ignores_late_attempts() {
    for delay in [0, SHORT_LEASE] {
        let (mut node, [a, b]) = setup();
        let grant = hold_contended(&mut node, a, b, SHORT_LEASE);
        node.advance(delay);
        // After the lease, the release reports a stale token, but it is still recorded.
        assert_eq!(node.release("k", grant), delay == 0);

        // No cancel, retry or revocation frees the key early.
        assert!(!node.cancel(a, "k", tag(1, 1)));
        assert_eq!(request(&mut node, a, LEASE, 2), Queued);
        node.disconnect(a, &[grant]);
        node.expect_grant_after(MIN_HOLD - delay, b);
    }
}

#[test]
fn survives_failover_and_handoff() {
    for leases in [Leases::Restart, Leases::Exact] {
        for released in [false, true] {
            let (mut node, [a, b]) = setup();
            let grant = hold_contended(&mut node, a, b, LEASE);
            if released {
                node.release("k", grant);
            }

            let mut standby = node.standby();
            standby.advance(ELAPSED);
            standby.promote(leases);

            assert_eq!(standby.release("k", grant), !released);
            let c = standby.connect(3);
            standby.queue(c, "k", None);
            standby.expect_grant_after(MIN_HOLD - ELAPSED, c);
        }
    }
}

#[test]
fn survives_snapshot() {
    let (mut node, [a, b]) = setup();
    let grant = granted(request(&mut node, a, LEASE, 0));
    assert_eq!(request(&mut node, b, LEASE, 0), Queued);
    node.advance(ELAPSED);
    node.release("k", grant);

    let chunk = SnapshotCursor::default().next_chunk(node.engine.table(), node.now, usize::MAX);

    // The clock of the new node reads less than the age of the grant.
    node.now = Time(0);
    let mut loader = SnapshotLoader::default();
    let log_index = 1;
    loader
        .load_chunk(node.now, log_index, &chunk.unwrap())
        .unwrap();
    node.engine.install(loader.finish().unwrap());
    // Discard the redirect that the waiter got when `install` demoted the engine.
    node.completions();
    node.promote(Leases::Restart);

    // The released grant is still retained, for the rest of its minimum hold time.
    assert!(!node.renew("k", grant, LEASE));
    assert_eq!(request(&mut node, b, LEASE, 1), Queued);
    node.expect_grant_after(MIN_HOLD - ELAPSED, b);

    // The waiter has kept its own minimum hold time.
    node.release_holder("k");
    assert_eq!(node.row("k").remaining, Millis(MIN_HOLD));
}

/// Of two copies of one grant, a released one wins, then one within its lease, then an expired one.
#[test]
fn merge_prefers_release_then_lease() {
    let released = Some(EndReason::Released);
    let expired = Some(EndReason::Expired);
    let copy = |retained: Option<EndReason>| Grant {
        retained,
        // A release removes the tag, so that no retry finds the grant.
        tag: if retained == released {
            None
        } else {
            tag(1, 0)
        },
        min_hold: Millis(MIN_HOLD),
        remaining: Millis(if retained.is_some() { MIN_HOLD } else { LEASE }),
        ..foreign(1, "k", 5)
    };

    // `None` is a grant within its lease.
    for (winner, loser) in [(released, None), (released, expired), (None, expired)] {
        for order in [[winner, loser], [loser, winner]] {
            let (mut node, []) = setup();
            for retained in order {
                node.merge(&copy(retained));
            }

            let grants: Vec<_> = node.standby().engine.table().grants(node.now).collect();
            assert_eq!(grants, [copy(winner)], "{order:?}");
        }
    }
}

#[test]
fn remembered_release_retains_unless_forced() {
    // Returns the grant as it is in the table after the merge, if it is there.
    let merge_after_release = |force| {
        let (mut node, []) = setup();
        let mut grant = foreign(1, "k", 5);
        grant.min_hold = Millis(MIN_HOLD);

        let release = StaleRelease::new(key("k"), None, force);
        node.engine.remember_release(node.now, grant.token, release);
        node.merge(&grant);
        node.engine.table().grants(node.now).next()
    };

    let retained = merge_after_release(false).unwrap().retained;
    assert_eq!(retained, Some(EndReason::Released));
    assert_eq!(merge_after_release(true), None);
}
