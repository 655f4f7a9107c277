//! Retries, cancellation and deduplication.
//!
//! `tag(1, 2)` is attempt 2 of request 1. The connections `a` and `b` belong to clients 1 and 2, so
//! `connect(2)` opens another connection for the client of `b`.

use crate::fixture::*;

/// The default `dedup_retention`.
const DEDUP_RETENTION: u64 = 600_000;

#[test]
fn retry_returns_grant_and_renews() {
    const SHORTER_LEASE: u64 = 1;
    let (mut node, [a]) = setup();
    let grant = node.request(a, "k", tag(1, 0));
    node.advance(LEASE / 3);

    // The first retry renews the lease, and the second does not shorten it.
    assert_eq!(node.request(a, "k", tag(1, 1)), grant);
    let second_retry = node.acquire(a, "k", SHORTER_LEASE, Wait::No, tag(1, 2));
    assert_eq!(second_retry, grant);
    assert_eq!(node.row("k").remaining, Millis(LEASE));
}

#[test]
fn older_attempt_is_dropped() {
    let (mut node, [a, b]) = setup();
    let late = node.connect(2);
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 2));

    // The older attempt arrives while the request waits.
    assert_eq!(node.request(late, "k", tag(1, 1)), StaleRetry);
    node.release_holder("k");
    let grant = node.expect_grant(b);

    // It arrives again after the grant. Only a repeat of the latest attempt gets the token.
    assert_eq!(node.request(late, "k", tag(1, 1)), StaleRetry);
    assert_eq!(node.request(late, "k", tag(1, 2)), Granted(grant));
}

#[test]
fn dedup_entry_expires() {
    let (mut node, [a]) = setup();
    node.request(a, "k", tag(1, 1));
    node.release_holder("k");

    node.advance(DEDUP_RETENTION - 1);
    assert_eq!(node.request(a, "k", tag(1, 0)), StaleRetry);

    node.advance(1);
    node.assert_empty();
    granted(node.request(a, "k", tag(1, 0)));
}

#[test]
fn earlier_attempts_are_dropped_after_a_request_ends_without_release() {
    const SHORT_TIME: u64 = 5;
    const REQUESTS: u64 = 6;
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");

    // Requests 1 to 3 would block, time out and expire.
    node.acquire(b, "k", LEASE, Wait::No, tag(1, 1));
    node.acquire(b, "k", LEASE, wait(SHORT_TIME), tag(2, 1));
    granted(node.acquire(b, "expires", SHORT_TIME, Wait::No, tag(3, 1)));
    node.advance(SHORT_TIME);

    // Requests 4 to 6 are cancelled, cancelled before they arrive, and disconnected.
    node.queue(b, "k", tag(4, 0));
    assert!(node.cancel(b, "k", tag(4, 1)));
    assert!(!node.cancel(b, "k", tag(5, 1)));
    node.queue(b, "k", tag(6, 1));
    node.disconnect(b, &[]);
    node.advance(GRACE);

    // Their earlier attempts are dropped, but not another client's requests with those numbers.
    let b = node.connect(2);
    for number in 1..=REQUESTS {
        assert_eq!(node.request(b, "k", tag(number, 0)), StaleRetry);
        node.queue(a, "k", tag(number, 0));
    }
    assert_eq!(node.engine.stats().stale_retries_dropped, REQUESTS);
}

#[test]
fn cancel_removes_only_own_waiter() {
    let (mut node, [a, b, c]) = setup();
    let anonymous = node.engine.connect("host:0");
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));
    node.queue(c, "k", tag(1, 0));

    // The tag matches, but the client or the key does not.
    for (from, name) in [(a, "k"), (anonymous, "k"), (b, "other")] {
        assert!(!node.cancel(from, name, tag(1, 0)));
    }

    assert!(node.cancel(b, "k", tag(1, 0)));
    assert!(!node.cancel(b, "k", tag(1, 0)));
    node.release_holder("k");
    node.expect_grant(c);
}

#[test]
fn cancel_releases_up_to_its_attempt() {
    let (mut node, [a, b]) = setup();
    granted(node.request(a, "k", tag(1, 2)));
    node.queue(b, "k", None);
    let other = node.connect(1);

    // Attempt 2 holds the key, so the cancel of an earlier attempt has no effect.
    assert!(!node.cancel(other, "k", tag(1, 1)));

    // The cancel of that attempt releases the key, even from the client's other connection.
    assert!(node.cancel(other, "k", tag(1, 2)));
    node.expect_grant(b);
}

/// The waiter belongs to the connection of its latest attempt, so it outlives the earlier one.
#[test]
fn retry_moves_waiter() {
    let (mut node, [a, b]) = setup();
    let other = node.connect(2);
    node.hold(a, "k");

    // Request 1 is retried on its own connection, and then on the other. Request 2 stays on `b`.
    node.queue(b, "k", tag(1, 0));
    node.queue(b, "k", tag(1, 1));
    node.queue(other, "k", tag(1, 2));
    node.queue(b, "k", tag(2, 0));

    // Request 1 is still waiting after the grace period of the closed connection.
    node.disconnect(b, &[]);
    node.advance(GRACE);
    node.release_holder("k");
    node.expect_grant(other);
}
