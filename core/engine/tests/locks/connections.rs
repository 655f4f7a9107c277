//! Closed connections, undelivered grants and rejected waiters.

use crate::fixture::*;

/// The number of waiters that a close cleans up at once, in the tests of incremental cleanup.
const BATCH: u64 = 2;

fn setup_with_small_batches<const N: usize>() -> (Fixture, [ConnectionId; N]) {
    setup_with(|config| config.cleanup_batch_size = BATCH as u32)
}

/// Queues untagged waiters, which get no grace period when their connection closes.
fn queue_untagged(node: &mut Fixture, from: ConnectionId, name: &str, count: u64) {
    for _ in 0..count {
        node.queue(from, name, None);
    }
}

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
    const WAIT: u64 = 1000;
    const LEFT_AT_RETRY: u64 = 100;
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.acquire(b, "k", LEASE, wait(WAIT), tag(1, 0));
    node.advance(WAIT - LEFT_AT_RETRY);

    // The retry asks for a longer wait, but gets only the rest of the first one.
    node.disconnect(b, &[]);
    let b = node.connect(2);
    node.acquire(b, "k", LEASE, wait(5 * WAIT), tag(1, 1));

    node.advance(LEFT_AT_RETRY - 1);
    assert_eq!(node.completions(), []);
    node.advance(1);
    assert_eq!(node.completions(), [(b, WaitOutcome::TimedOut)]);
}

#[test]
fn retry_ends_with_its_own_wait() {
    const FIRST_WAIT: u64 = 2000;
    const RETRY_WAIT: u64 = 100;
    for (retry, millis) in [(wait(RETRY_WAIT), RETRY_WAIT), (Wait::No, 0)] {
        let (mut node, [a, b]) = setup();
        node.hold(a, "k");
        // The deadline in the table is later than the retry's, as it can be after a recovery.
        node.acquire(b, "k", LEASE, wait(FIRST_WAIT), tag(1, 0));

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
    const SHORT_WAIT: u64 = GRACE / 5;
    for (limit, delay) in [(Wait::Forever, GRACE), (wait(SHORT_WAIT), SHORT_WAIT)] {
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
    let successor = node.connect(1);
    assert_eq!(successor.index, a.index);

    assert_eq!(node.try_acquire(a, "other"), StaleRetry);
    assert!(!node.cancel(a, "k", tag(1, 0)));
    assert_eq!(node.engine.disconnect(node.now, a, ClosedBy::Client), None);
    assert_eq!(node.engine.stats().connections, 1);
}

#[test]
fn undelivered_grant_is_revoked() {
    // The grace period starts when the reply is known to be lost, even long after the close.
    for since_close in [0, 10 * GRACE] {
        let (mut node, [a, b]) = setup();
        let grant = node.hold(a, "k");
        node.queue(b, "k", None);

        let owner = node
            .engine
            .disconnect(node.now, a, ClosedBy::Client)
            .unwrap();
        node.advance(since_close);
        node.engine.revoke_undelivered(node.now, &owner, grant);

        node.expect_grant_after(GRACE, b);
        assert_eq!(node.engine.stats().undelivered, 1);
        // The client never held the lock, so no hold time is recorded.
        assert_eq!(node.engine.hold_times().count(), 0);
    }
}

#[test]
fn retry_or_renewal_prevents_revocation() {
    let (mut node, [a]) = setup();
    let same_client = node.connect(1);
    let before = granted(node.request(a, "before", tag(1, 0)));
    let after = granted(node.request(a, "after", tag(1, 0)));
    let renewed = granted(node.request(a, "renewed", tag(1, 0)));
    let grants = [before, after, renewed];

    // The client retries one grant before the close, retries one after it, and renews one.
    node.request(same_client, "before", tag(1, 1));
    node.disconnect(a, &grants);
    node.advance(GRACE - 1);
    node.request(same_client, "after", tag(1, 1));
    // A renewal never shortens a lease, so this one for 1 ms leaves the deadline unchanged.
    assert!(node.renew("renewed", renewed, 1));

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
    node.request_many(a, 2); // `k0` and `k1`
    for name in ["k0", "k1", "k0"] {
        node.queue(b, name, None);
    }
    node.queue(c, "k0", None);

    // All three waiters of `b` are examined, and the two for `k0` are denied.
    let examined = node.deny(b, |k| k != key("k0"));
    assert_eq!(examined, 3);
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
    // The cleanup gets half of a step's budget.
    const PER_STEP: u64 = 4;
    const BUDGET: usize = 2 * PER_STEP as usize;
    // They take the close, one whole step and part of a second.
    const CLOSED_WAITERS: u64 = BATCH + 2 * PER_STEP - 1;
    const ALL_WAITERS: u64 = CLOSED_WAITERS + 1;

    let (mut node, [a, b, c]) = setup_with_small_batches();
    node.hold(a, "k");
    queue_untagged(&mut node, b, "k", CLOSED_WAITERS);
    node.queue(c, "k", None);

    // The close removes only one batch, and postpones the rest.
    node.disconnect(b, &[]);
    let stats = node.engine.stats();
    assert_eq!(stats.waiting, ALL_WAITERS - BATCH);
    assert_eq!(stats.connections, 2); // Only `a` and `c` count.
    assert_eq!(node.engine.poll_timeout(), Some(Time::IMMEDIATELY));

    // The key is not granted to a waiter that is about to be removed, nor past the queue.
    node.release_holder("k");
    assert_eq!(node.try_acquire(a, "k"), WouldBlock);

    assert!(node.handle_timeout(BUDGET));
    assert_eq!(node.engine.stats().waiting, ALL_WAITERS - BATCH - PER_STEP);
    assert_eq!(node.completions(), []);

    assert!(!node.handle_timeout(BUDGET));
    node.expect_grant(c);
}

#[test]
fn waiters_can_be_retried_or_time_out_during_cleanup() {
    const RETRIED: u64 = BATCH + 1;
    const TIMED_OUT: u64 = 6;
    const WAIT: u64 = 10;
    // Too small for one step to finish the cleanup, so that it alternates with the timers.
    const BUDGET: usize = 3;

    let (mut node, [a, b]) = setup_with_small_batches();
    node.hold(a, "k");
    for number in 1..=RETRIED + TIMED_OUT {
        node.acquire(b, "k", LEASE, wait(WAIT), tag(number, 0));
    }
    node.disconnect(b, &[]);

    // The close has handled only one batch, so the last retry finds a waiter that is still bound
    // to the closed connection.
    let b = node.connect(2);
    for number in 1..=RETRIED {
        node.release_holder("k");
        granted(node.request(b, "k", tag(number, 1)));
    }

    // The other waits end during the cleanup. With their connection closed, none gets a reply.
    node.advance_without_timers(WAIT);
    while node.handle_timeout(BUDGET) {}
    assert_eq!(node.completions(), []);
    assert_eq!(node.engine.stats().waiting, 0);
}

#[test]
fn churn_does_not_starve_cleanup() {
    const OLD_WAITERS: u64 = 5;
    // More than enough, if the closed connections take turns.
    const LATER_CLOSES: u64 = 2 * OLD_WAITERS;

    let (mut node, [a, b]) = setup_with_small_batches();
    node.hold(a, "old");
    node.hold(a, "new");
    queue_untagged(&mut node, b, "old", OLD_WAITERS);
    node.disconnect(b, &[]);

    // No timer runs, so only the later closes clean up. Each brings a whole batch of its own, and
    // would never reach the first connection if its own waiters went first.
    for _ in 0..LATER_CLOSES {
        let c = node.connect(3);
        queue_untagged(&mut node, c, "new", BATCH);
        node.disconnect(c, &[]);
    }
    assert_eq!(node.row("old").waiters, 0);
}
