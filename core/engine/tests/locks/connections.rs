//! Closed connections, undelivered grants and rejected waiters.

use crate::fixture::*;

#[test]
fn grant_outlives_connection() {
    let (mut f, [a]) = setup();
    let grant = f.hold(a, "k");
    f.disconnect(a, &[]);
    f.advance(LEASE - 1);
    assert!(f.renew("k", grant, LEASE));
    assert!(f.release("k", grant));
}

#[test]
fn reconnect_keeps_position() {
    let (mut f, [a, b, c]) = setup();
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    f.queue(c, "k", None);

    f.disconnect(b, &[]);
    f.advance(GRACE - 1);

    let b = f.connect(2);
    f.queue(b, "k", tag(1, 1));
    f.advance(LEASE);
    f.expect_grant(b);
}

#[test]
fn reconnect_keeps_deadline() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");
    f.acquire(b, "k", LEASE, wait(1000), tag(1, 0));
    f.advance(900);

    f.disconnect(b, &[]);
    let b = f.connect(2);
    f.acquire(b, "k", LEASE, wait(5000), tag(1, 1));

    f.advance(99);
    assert_eq!(f.completions(), []);
    f.advance(1);
    assert_eq!(f.completions(), [(b, WaitOutcome::TimedOut)]);
}

#[test]
fn retry_ends_with_its_own_wait() {
    for (retry, millis) in [(wait(100), 100), (Wait::No, 0)] {
        let (mut f, [a, b]) = setup();
        f.hold(a, "k");
        // Recovery from a journal can move a deadline this far beyond the client's.
        f.acquire(b, "k", LEASE, wait(2000), tag(1, 0));

        f.disconnect(b, &[]);
        let b = f.connect(2);
        f.acquire(b, "k", LEASE, retry, tag(1, 1));

        if millis > 0 {
            f.advance(millis - 1);
            assert_eq!(f.completions(), []);
        }
        f.advance(1);
        assert_eq!(f.completions(), [(b, WaitOutcome::TimedOut)]);
    }
}

#[test]
fn unidentified_waiters_get_no_grace() {
    let (mut f, [a, b]) = setup();
    let anonymous = f.engine.connect("host:0");
    f.hold(a, "k");
    f.queue(b, "k", None);
    f.queue(anonymous, "k", tag(1, 0));

    f.disconnect(b, &[]);
    f.disconnect(anonymous, &[]);
    assert_eq!(f.engine.stats().waiting, 0);
}

#[test]
fn key_is_reserved_during_grace() {
    let (mut f, [a, b, c]) = setup();
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    f.disconnect(b, &[]);
    f.release_holder("k");

    assert_eq!(f.try_acquire(c, "k"), WouldBlock);
    f.queue(c, "k", None);
    assert_eq!(f.engine.table().inspect(f.now, key("k")), None);

    let b = f.connect(2);
    granted(f.request(b, "k", tag(1, 1)));
    f.release_holder("k");
    f.expect_grant(c);
}

#[test]
fn reservation_ends_with_grace_or_wait() {
    for (limit, delay) in [(Wait::Forever, GRACE), (wait(100), 100)] {
        let (mut f, [a, b, c]) = setup();
        f.hold(a, "k");
        f.acquire(b, "k", LEASE, limit, tag(1, 0));
        f.queue(c, "k", None);

        f.disconnect(b, &[]);
        f.release_holder("k");
        f.expect_grant_after(delay, c);
    }
}

#[test]
fn closed_connection_id_is_ignored() {
    let (mut f, [a]) = setup();
    granted(f.request(a, "k", tag(1, 0)));
    f.disconnect(a, &[]);

    assert_eq!(f.connect(1).index, a.index);
    assert_eq!(f.try_acquire(a, "other"), StaleRetry);
    assert!(!f.cancel(a, "k", tag(1, 0)));
    assert_eq!(f.engine.disconnect(f.now, a, ClosedBy::Client), None);
    assert_eq!(f.engine.stats().connections, 1);
}

#[test]
fn undelivered_grant_is_revoked() {
    for linger in [0, 5000] {
        let (mut f, [a, b]) = setup();
        let grant = f.hold(a, "k");
        f.queue(b, "k", None);

        let owner = f.engine.disconnect(f.now, a, ClosedBy::Client).unwrap();
        f.advance(linger);
        f.engine.revoke_undelivered(f.now, &owner, grant);

        f.expect_grant_after(GRACE, b);
        assert_eq!(f.engine.stats().undelivered, 1);
        assert_eq!(f.engine.hold_times().count(), 0);
    }
}

#[test]
fn retry_or_renewal_prevents_revocation() {
    let (mut f, [a]) = setup();
    let same_address = f.connect(1);
    let grants = ["before", "after", "renewed"].map(|name| granted(f.request(a, name, tag(1, 0))));

    // The client retries one grant before the close, retries one after it, and renews one.
    f.request(same_address, "before", tag(1, 1));
    f.disconnect(a, &grants);
    f.advance(GRACE - 1);
    f.request(same_address, "after", tag(1, 1));
    assert!(f.renew("renewed", grants[2], 1));

    f.advance(LEASE / 2);
    assert!(grants.iter().all(|&grant| f.engine.table().holds(grant)));
}

#[test]
fn shutdown_keeps_queue_for_restart() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");
    f.queue(b, "k", tag(1, 0));
    f.queue(b, "k", tag(2, 0));

    let reason = RejectReason::ShuttingDown;
    assert!(f.engine.reject_waiters(f.now, b, reason, 1));
    assert!(!f.engine.reject_waiters(f.now, b, reason, 1));
    assert_eq!(f.completions(), [(b, WaitOutcome::Rejected(reason)); 2]);

    f.disconnect(b, &[]);
    f.advance(2 * GRACE);
    assert_eq!(f.standby().row("k").waiters, 2);
}

#[test]
fn denies_only_forbidden_keys() {
    let (mut f, [a, b, c]) = setup();
    f.request_many(a, 2);
    for name in ["k0", "k1", "k0"] {
        f.queue(b, name, None);
    }
    f.queue(c, "k0", None);

    assert_eq!(f.deny(b, |k| k != key("k0")), 3);
    assert_eq!(
        f.completions(),
        [(b, WaitOutcome::Rejected(RejectReason::Denied)); 2]
    );

    for (name, next) in [("k0", c), ("k1", b)] {
        f.release_holder(name);
        f.expect_grant(next);
    }
}

#[test]
fn cleanup_is_batched() {
    let (mut f, [a, b, c]) = setup_with(|config| config.cleanup_batch_size = 2);
    f.hold(a, "k");
    (0..9).for_each(|_| f.queue(b, "k", None));
    f.queue(c, "k", None);

    // The close removes only one batch of the nine waiters.
    f.disconnect(b, &[]);
    let stats = f.engine.stats();
    assert_eq!((stats.waiting, stats.connections), (8, 2));
    assert_eq!(f.engine.poll_timeout(), Some(Time(0)));

    // The key is not granted to a waiter that is about to be removed, nor past the queue.
    f.release_holder("k");
    assert_eq!(f.try_acquire(a, "k"), WouldBlock);

    assert!(f.handle_timeout(8));
    assert_eq!(f.engine.stats().waiting, 4);
    assert_eq!(f.completions(), []);
    assert!(!f.handle_timeout(8));
    f.expect_grant(c);
}

#[test]
fn retry_and_timeout_during_cleanup() {
    let (mut f, [a, b]) = setup_with(|config| config.cleanup_batch_size = 2);
    f.hold(a, "k");
    for number in 1..=9 {
        f.acquire(b, "k", LEASE, wait(10), tag(number, 0));
    }
    f.disconnect(b, &[]);

    let b = f.connect(2);
    for number in 1..=3 {
        f.release_holder("k");
        granted(f.request(b, "k", tag(number, 1)));
    }

    // The waits of 10 ms end. The clock counts microseconds.
    f.now.0 += 10_000;
    while f.handle_timeout(3) {}
    assert_eq!(f.completions(), []);
    assert_eq!(f.engine.stats().waiting, 0);
}

#[test]
fn churn_does_not_starve_cleanup() {
    let (mut f, [a, b]) = setup_with(|config| config.cleanup_batch_size = 2);
    f.hold(a, "old");
    f.hold(a, "new");
    (0..5).for_each(|_| f.queue(b, "old", None));
    f.disconnect(b, &[]);

    // Connections that close later must not postpone the cleanup of the first.
    for _ in 0..10 {
        let c = f.connect(3);
        (0..2).for_each(|_| f.queue(c, "new", None));
        f.disconnect(c, &[]);
    }
    assert_eq!(f.row("old").waiters, 0);
}
