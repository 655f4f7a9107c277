//! The minimum hold time.

use crate::fixture::*;

const MIN_HOLD: u64 = 10_000;
const SHORT_LEASE: u64 = 1000;

/// Sends an attempt of the client's request 1 for `k`, with `MIN_HOLD`.
fn request(f: &mut Fixture, from: ConnectionId, lease: u64, attempt: u32) -> AcquireResult {
    let options = GrantOptions {
        lease: Millis(lease),
        min_hold: Millis(MIN_HOLD),
        ..GrantOptions::default()
    };
    f.submit(from, "k", options, Wait::Forever, tag(1, attempt))
}

/// Returns a fixture in which the first connection holds `k` and the second waits for it.
fn contended(lease: u64) -> (Fixture, [ConnectionId; 2], GrantId) {
    let (mut f, [a, b]) = setup();
    let grant = granted(request(&mut f, a, lease, 0));
    f.queue(b, "k", None);
    (f, [a, b], grant)
}

#[test]
fn release_retains_key() {
    let (mut f, [_, b], grant) = contended(LEASE);
    f.advance(100);
    assert!(f.release("k", grant));
    assert!(!f.release("k", grant));
    assert!(!f.renew("k", grant, LEASE));

    assert_eq!(f.row("k").remaining, Millis(MIN_HOLD - 100));
    f.expect_grant_after(MIN_HOLD - 100, b);
    let stats = f.engine.stats();
    assert_eq!((stats.released, stats.expired), (1, 0));
}

#[test]
fn expiry_retains_key() {
    let (mut f, [_, b], grant) = contended(SHORT_LEASE);
    f.advance(SHORT_LEASE);
    assert!(!f.renew("k", grant, LEASE));
    assert!(!f.release("k", grant));

    f.expect_grant_after(MIN_HOLD - SHORT_LEASE, b);
    let stats = f.engine.stats();
    assert_eq!((stats.released, stats.expired), (0, 1));
}

#[test]
fn late_release_frees_key() {
    let (mut f, [_, b], grant) = contended(LEASE);
    f.advance(MIN_HOLD);
    assert!(f.release("k", grant));
    f.expect_grant(b);
}

#[test]
fn counts_from_grant() {
    let (mut f, [a, b]) = setup();
    f.hold(b, "k");
    assert_eq!(request(&mut f, a, LEASE, 0), Queued);
    f.expect_grant_after(LEASE, a);

    f.advance(100);
    let grant = granted(request(&mut f, a, LEASE, 1));
    assert!(f.release("k", grant));
    assert_eq!(f.row("k").remaining, Millis(MIN_HOLD - 100));
}

#[test]
fn force_cancel_and_revocation_free_key() {
    let endings: [fn(&mut Fixture, ConnectionId, GrantId); 3] = [
        |f, _, grant| assert!(f.engine.force_release(f.now, CLOSED, key("k"), grant.token)),
        |f, a, _| assert!(f.cancel(a, "k", tag(1, 1))),
        |f, a, grant| {
            f.disconnect(a, &[grant]);
            f.advance(GRACE);
        },
    ];
    for end in endings {
        for delay in [0, SHORT_LEASE - 1, SHORT_LEASE] {
            let (mut f, [a, b], grant) = contended(SHORT_LEASE);
            f.advance(delay);
            end(&mut f, a, grant);
            f.expect_grant(b);
        }
    }
}

#[test]
fn retry_after_expiry_is_a_new_request() {
    let (mut f, [a, b], _) = contended(SHORT_LEASE);
    f.advance(SHORT_LEASE);
    assert_eq!(request(&mut f, a, LEASE, 1), Queued);
    f.expect_grant(b);
}

#[test]
fn reply_delayed_past_expiry_frees_key() {
    let (mut f, [_, b], grant) = contended(SHORT_LEASE);
    f.advance(SHORT_LEASE);
    assert!(!f.engine.restart_lease(f.now, grant));
    f.advance(1);
    f.expect_grant(b);
}

/// After a failover, a client repeats its release and then cancels its request (Clients 10).
#[test]
fn released_grant_ignores_late_attempts() {
    for delay in [0, SHORT_LEASE] {
        let (mut f, [a, b], grant) = contended(SHORT_LEASE);
        f.advance(delay);
        assert_eq!(f.release("k", grant), delay == 0);

        assert!(!f.cancel(a, "k", tag(1, 1)));
        assert_eq!(request(&mut f, a, LEASE, 2), Queued);
        f.disconnect(a, &[grant]);
        f.expect_grant_after(MIN_HOLD - delay, b);
    }
}

#[test]
fn survives_failover_and_handoff() {
    for leases in [Leases::Restart, Leases::Exact] {
        for released in [false, true] {
            let (mut f, _, grant) = contended(LEASE);
            if released {
                f.release("k", grant);
            }

            let mut standby = f.standby();
            standby.advance(100);
            standby.promote(leases);

            assert_eq!(standby.release("k", grant), !released);
            let c = standby.connect(3);
            standby.queue(c, "k", None);
            standby.expect_grant_after(MIN_HOLD - 100, c);
        }
    }
}

#[test]
fn survives_snapshot() {
    let (mut f, [a, b]) = setup();
    let grant = granted(request(&mut f, a, LEASE, 0));
    assert_eq!(request(&mut f, b, LEASE, 0), Queued);
    f.advance(100);
    f.release("k", grant);

    let chunk = SnapshotCursor::default().next_chunk(f.engine.table(), f.now, usize::MAX);

    // The clock of the new node reads less than the age of the grant.
    f.now = Time(0);
    let mut loader = SnapshotLoader::default();
    loader.load_chunk(f.now, 1, &chunk.unwrap()).unwrap();
    f.engine.install(loader.finish().unwrap());
    f.completions();
    f.promote(Leases::Restart);

    assert!(!f.renew("k", grant, LEASE));
    assert_eq!(request(&mut f, b, LEASE, 1), Queued);
    f.expect_grant_after(MIN_HOLD - 100, b);
    f.release_holder("k");
    assert_eq!(f.row("k").remaining, Millis(MIN_HOLD));
}

#[test]
fn merge_prefers_release_then_lease() {
    let released = Some(EndReason::Released);
    let expired = Some(EndReason::Expired);
    let copy = |retained| Grant {
        retained,
        tag: tag(1, 0).filter(|_| retained != released),
        min_hold: Millis(MIN_HOLD),
        remaining: Millis(retained.map_or(LEASE, |_| MIN_HOLD)),
        ..foreign(1, "k", 5)
    };

    // `None` is a grant within its lease.
    for (winner, loser) in [(released, None), (released, expired), (None, expired)] {
        for order in [[winner, loser], [loser, winner]] {
            let (mut f, []) = setup();
            for retained in order {
                f.merge(&copy(retained));
            }
            f.engine.check_invariants();

            let grants: Vec<_> = f.standby().engine.table().grants(f.now).collect();
            assert_eq!(grants, [copy(winner)], "{order:?}");
        }
    }
}

#[test]
fn remembered_release_retains_unless_forced() {
    for (force, expected) in [(false, Some(Some(EndReason::Released))), (true, None)] {
        let (mut f, []) = setup();
        let mut grant = foreign(1, "k", 5);
        grant.min_hold = Millis(MIN_HOLD);

        let release = StaleRelease::new(key("k"), None, force);
        f.engine.remember_release(f.now, grant.token, release);
        f.merge(&grant);
        let merged = f.engine.table().grants(f.now).next();
        assert_eq!(merged.map(|grant| grant.retained), expected);
    }
}
