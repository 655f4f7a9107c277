//! Closed connections, undelivered grants and rejected waiters.

use crate::fixture::*;

#[test]
fn grant_outlives_connection() {
    let (mut node, [a]) = setup();
    let grant = node.hold(a, "k");
    node.disconnect(a, &[]);
    node.advance(LEASE - 1);
    assert!(node.renew("k", grant, LEASE));
    assert!(node.release("k", grant));
}

#[test]
fn reconnect_keeps_position() {
    let (mut node, [a, b, c]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));
    node.queue(c, "k", None);

    node.disconnect(b, &[]);
    node.advance(GRACE - 1);

    let b = node.connect(2);
    node.queue(b, "k", tag(1, 1));
    node.advance(LEASE);
    node.expect_grant(b);
}

#[test]
fn reconnect_keeps_deadline() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.acquire(b, "k", LEASE, wait(1000), tag(1, 0));
    node.advance(1000 - 100);

    // The retry asks for a longer wait, but only 100 ms of the first one are left.
    node.disconnect(b, &[]);
    let b = node.connect(2);
    node.acquire(b, "k", LEASE, wait(5000), tag(1, 1));

    node.advance(100 - 1);
    assert_eq!(node.completions(), []);
    node.advance(1);
    assert_eq!(node.completions(), [(b, WaitOutcome::TimedOut)]);
}

#[test]
fn retry_ends_with_its_own_wait() {
    for (retry, millis) in [(wait(100), 100), (Wait::No, 0)] {
        let (mut node, [a, b]) = setup();
        node.hold(a, "k");
        // The deadline in the table is later than the retry's, as it can be after a recovery.
        node.acquire(b, "k", LEASE, wait(2000), tag(1, 0));

        node.disconnect(b, &[]);
        let b = node.connect(2);
        node.acquire(b, "k", LEASE, retry, tag(1, 1));

        if millis > 0 {
            node.advance(millis - 1);
            assert_eq!(node.completions(), []);
        }
        node.advance(1);
        assert_eq!(node.completions(), [(b, WaitOutcome::TimedOut)]);
    }
}

/// A retry needs both a tag and a client ID to find its waiter.
#[test]
fn unidentified_waiters_get_no_grace() {
    let (mut node, [a, b]) = setup();
    let anonymous = node.engine.connect("host:0");
    node.hold(a, "k");
    node.queue(b, "k", None);
    node.queue(anonymous, "k", tag(1, 0));

    node.disconnect(b, &[]);
    node.disconnect(anonymous, &[]);
    assert_eq!(node.engine.stats().waiting, 0);
}

#[test]
fn key_is_reserved_during_grace() {
    let (mut node, [a, b, c]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));
    node.disconnect(b, &[]);
    node.release_holder("k");

    // The key has no holder, but no other client may take it.
    assert_eq!(node.try_acquire(c, "k"), WouldBlock);
    node.queue(c, "k", None);
    assert_eq!(node.engine.table().inspect(node.now, key("k")), None);

    // The disconnected waiter returns, and is served first.
    let b = node.connect(2);
    granted(node.request(b, "k", tag(1, 1)));
    node.release_holder("k");
    node.expect_grant(c);
}

#[test]
fn reservation_ends_with_grace_or_wait() {
    for (limit, delay) in [(Wait::Forever, GRACE), (wait(100), 100)] {
        let (mut node, [a, b, c]) = setup();
        node.hold(a, "k");
        node.acquire(b, "k", LEASE, limit, tag(1, 0));
        node.queue(c, "k", None);

        node.disconnect(b, &[]);
        node.release_holder("k");
        node.expect_grant_after(delay, c);
    }
}

#[test]
fn closed_connection_id_is_ignored() {
    let (mut node, [a]) = setup();
    granted(node.request(a, "k", tag(1, 0)));
    node.disconnect(a, &[]);

    // A new connection reuses the slot of the closed one.
    assert_eq!(node.connect(1).index, a.index);
    assert_eq!(node.try_acquire(a, "other"), StaleRetry);
    assert!(!node.cancel(a, "k", tag(1, 0)));
    assert_eq!(node.engine.disconnect(node.now, a, ClosedBy::Client), None);
    assert_eq!(node.engine.stats().connections, 1);
}

#[test]
fn undelivered_grant_is_revoked() {
    // The grace period starts when the reply is known to be lost, even long after the close.
    for send_time in [0, 5000] {
        let (mut node, [a, b]) = setup();
        let grant = node.hold(a, "k");
        node.queue(b, "k", None);

        let owner = node
            .engine
            .disconnect(node.now, a, ClosedBy::Client)
            .unwrap();
        node.advance(send_time);
        node.engine.revoke_undelivered(node.now, &owner, grant);

        node.expect_grant_after(GRACE, b);
        assert_eq!(node.engine.stats().undelivered, 1);
        assert_eq!(node.engine.hold_times().count(), 0);
    }
}

#[test]
fn retry_or_renewal_prevents_revocation() {
    let (mut node, [a]) = setup();
    let same_address = node.connect(1);
    let grants =
        ["before", "after", "renewed"].map(|name| granted(node.request(a, name, tag(1, 0))));

    // The client retries one grant before the close, retries one after it, and renews one.
    node.request(same_address, "before", tag(1, 1));
    node.disconnect(a, &grants);
    node.advance(GRACE - 1);
    node.request(same_address, "after", tag(1, 1));
    assert!(node.renew("renewed", grants[2], 1));

    // The grace period is long over, and no lease has expired yet.
    node.advance(LEASE / 2);
    assert!(grants.iter().all(|&grant| node.engine.table().holds(grant)));
}

#[test]
fn shutdown_keeps_queue_for_restart() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));
    node.queue(b, "k", tag(2, 0));

    // Each call rejects one of the two waiters, and returns whether more are left.
    let reason = RejectReason::ShuttingDown;
    assert!(node.engine.reject_waiters(node.now, b, reason, 1));
    assert!(!node.engine.reject_waiters(node.now, b, reason, 1));
    assert_eq!(node.completions(), [(b, WaitOutcome::Rejected(reason)); 2]);

    // Unlike other disconnected waiters, both stay in the table beyond the grace period.
    node.disconnect(b, &[]);
    node.advance(2 * GRACE);
    assert_eq!(node.standby().row("k").waiters, 2);
}

#[test]
fn denies_only_forbidden_keys() {
    let (mut node, [a, b, c]) = setup();
    node.request_many(a, 2);
    for name in ["k0", "k1", "k0"] {
        node.queue(b, name, None);
    }
    node.queue(c, "k0", None);

    // All three waiters of `b` are examined, and the two for `k0` are denied.
    assert_eq!(node.deny(b, |k| k != key("k0")), 3);
    assert_eq!(
        node.completions(),
        [(b, WaitOutcome::Rejected(RejectReason::Denied)); 2]
    );

    for (name, next) in [("k0", c), ("k1", b)] {
        node.release_holder(name);
        node.expect_grant(next);
    }
}

#[test]
fn cleanup_is_batched() {
    let (mut node, [a, b, c]) = setup_with(|config| config.cleanup_batch_size = 2);
    node.hold(a, "k");
    (0..9).for_each(|_| node.queue(b, "k", None));
    node.queue(c, "k", None);

    // Of the ten waiters, nine must go. The close removes only one batch of two.
    node.disconnect(b, &[]);
    let stats = node.engine.stats();
    assert_eq!(stats.waiting, 10 - 2);
    assert_eq!(stats.connections, 2);
    assert_eq!(node.engine.poll_timeout(), Some(Time(0)));

    // The key is not granted to a waiter that is about to be removed, nor past the queue.
    node.release_holder("k");
    assert_eq!(node.try_acquire(a, "k"), WouldBlock);

    // The cleanup gets half of the budget, so each step removes up to four more.
    assert!(node.handle_timeout(8));
    assert_eq!(node.engine.stats().waiting, 10 - 2 - 4);
    assert_eq!(node.completions(), []);
    assert!(!node.handle_timeout(8));
    node.expect_grant(c);
}

#[test]
fn retry_and_timeout_during_cleanup() {
    let (mut node, [a, b]) = setup_with(|config| config.cleanup_batch_size = 2);
    node.hold(a, "k");
    for number in 1..=9 {
        node.acquire(b, "k", LEASE, wait(10), tag(number, 0));
    }
    node.disconnect(b, &[]);

    // The close has handled only one batch of two, so the retries arrive during the cleanup.
    let b = node.connect(2);
    for number in 1..=3 {
        node.release_holder("k");
        granted(node.request(b, "k", tag(number, 1)));
    }

    // The other six waits end during the cleanup. With their connection closed, none gets a reply.
    node.now = node.now.after(Millis(10));
    while node.handle_timeout(3) {}
    assert_eq!(node.completions(), []);
    assert_eq!(node.engine.stats().waiting, 0);
}

#[test]
fn churn_does_not_starve_cleanup() {
    let (mut node, [a, b]) = setup_with(|config| config.cleanup_batch_size = 2);
    node.hold(a, "old");
    node.hold(a, "new");
    (0..5).for_each(|_| node.queue(b, "old", None));
    node.disconnect(b, &[]);

    // Connections that close later must not postpone the cleanup of the first.
    for _ in 0..10 {
        let c = node.connect(3);
        (0..2).for_each(|_| node.queue(c, "new", None));
        node.disconnect(c, &[]);
    }
    assert_eq!(node.row("old").waiters, 0);
}
