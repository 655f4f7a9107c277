//! Retries, cancellation and deduplication.

use crate::fixture::*;

/// The default `dedup_retention`.
const DEDUP_RETENTION: u64 = 600_000;

#[test]
fn retry_returns_grant_and_renews() {
    let (mut f, [a]) = setup();
    let grant = f.request(a, "k", tag(1, 0));
    f.advance(9000);
    assert_eq!(f.request(a, "k", tag(1, 1)), grant);
    assert_eq!(f.acquire(a, "k", 1, Wait::No, tag(1, 2)), grant);
    assert_eq!(f.row("k").remaining, Millis(LEASE));
}

#[test]
fn older_attempt_is_dropped() {
    let (mut f, [a, b]) = setup();
    let late = f.connect(2);
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 2));

    assert_eq!(f.request(late, "k", tag(1, 1)), StaleRetry);
    f.release_holder("k");
    let grant = f.expect_grant(b);

    assert_eq!(f.request(late, "k", tag(1, 1)), StaleRetry);
    assert_eq!(f.request(late, "k", tag(1, 2)), Granted(grant));
}

#[test]
fn dedup_entry_expires() {
    let (mut f, [a]) = setup();
    f.request(a, "k", tag(1, 1));
    f.release_holder("k");

    f.advance(DEDUP_RETENTION - 1);
    assert_eq!(f.request(a, "k", tag(1, 0)), StaleRetry);

    f.advance(1);
    f.assert_empty();
    granted(f.request(a, "k", tag(1, 0)));
}

#[test]
fn every_outcome_is_deduplicated() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");

    // Requests 1 to 3 would block, time out and expire.
    f.acquire(b, "k", LEASE, Wait::No, tag(1, 1));
    f.acquire(b, "k", LEASE, wait(5), tag(2, 1));
    granted(f.acquire(b, "expires", 5, Wait::No, tag(3, 1)));
    f.advance(5);

    // Requests 4 to 6 are cancelled, cancelled before they arrive, and disconnected.
    f.queue(b, "k", tag(4, 0));
    assert!(f.cancel(b, "k", tag(4, 1)));
    assert!(!f.cancel(b, "k", tag(5, 1)));
    f.queue(b, "k", tag(6, 1));
    f.disconnect(b, &[]);
    f.advance(GRACE);

    // Their earlier attempts are dropped, but not another client's requests with those numbers.
    let b = f.connect(2);
    for number in 1..=6 {
        assert_eq!(f.request(b, "k", tag(number, 0)), StaleRetry);
        f.queue(a, "k", tag(number, 0));
    }
    assert_eq!(f.engine.stats().stale_retries_dropped, 6);
}

#[test]
fn cancel_removes_only_own_waiter() {
    let (mut f, [a, b, c]) = setup();
    let anonymous = f.engine.connect("host:0");
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    f.queue(c, "k", tag(1, 0));

    for (from, name) in [(a, "k"), (anonymous, "k"), (b, "other")] {
        assert!(!f.cancel(from, name, tag(1, 0)));
    }

    assert!(f.cancel(b, "k", tag(1, 0)));
    assert!(!f.cancel(b, "k", tag(1, 0)));
    f.release_holder("k");
    f.expect_grant(c);
}

#[test]
fn cancel_releases_up_to_its_attempt() {
    let (mut f, [a, b]) = setup();
    granted(f.request(a, "k", tag(1, 2)));
    f.queue(b, "k", None);
    let other = f.connect(1);

    assert!(!f.cancel(other, "k", tag(1, 1)));
    assert!(f.cancel(other, "k", tag(1, 2)));
    f.expect_grant(b);
}

#[test]
fn retry_moves_waiter() {
    let (mut f, [a, b]) = setup();
    let other = f.connect(2);
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    f.queue(b, "k", tag(1, 1));
    f.queue(other, "k", tag(1, 2));
    f.queue(b, "k", tag(2, 0));

    f.disconnect(b, &[]);
    f.advance(GRACE);
    f.release_holder("k");
    f.expect_grant(other);
}
