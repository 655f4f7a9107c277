//! Granting, queueing, leases and limits.

use crate::fixture::*;

#[test]
fn grants_only_free_keys() {
    let (mut node, [a]) = setup();
    let grant = node.hold(a, "k");
    assert_eq!(node.try_acquire(a, "k"), WouldBlock);
    node.hold(a, "other");
    assert!(node.release("k", grant));
    node.hold(a, "k");
    assert_eq!(node.completions(), []);
}

#[test]
fn hands_over_in_fifo_order() {
    let (mut node, [a, b, c, d]) = setup();
    let mut grant = node.hold(a, "k");
    for waiter in [d, b, c] {
        node.queue(waiter, "k", tag(1, 0));
    }

    for waiter in [d, b, c] {
        assert!(node.release("k", grant));
        assert_eq!(node.try_acquire(a, "k"), WouldBlock);
        let next = node.expect_grant(waiter);
        assert!(next.token > grant.token);
        grant = next;
    }

    assert!(node.release("k", grant));
    node.assert_empty();
}

#[test]
fn lease_never_expires_early() {
    let (mut node, [a, b]) = setup();

    // The clock counts microseconds, and timers milliseconds. The lease starts between two ticks.
    node.now.0 += 1;
    granted(node.acquire(a, "k", 7, Wait::No, None));
    node.queue(b, "k", None);

    // One microsecond before the lease of 7 ms ends.
    node.now.0 += 7000 - 1;
    node.handle_timeout(100);
    assert_eq!(node.completions(), []);

    // The timer fires at the next tick.
    node.now.0 += 1000;
    node.handle_timeout(100);
    node.expect_grant(b);
}

#[test]
fn stale_tokens_have_no_effect() {
    let (mut node, [a]) = setup();
    let expired = node.hold(a, "k");
    node.advance(LEASE);
    assert!(!node.renew("k", expired, LEASE));

    let released = node.hold(a, "k");
    assert!(node.release("k", released));
    let current = node.hold(a, "k");
    let other_key = node.hold(a, "other");

    for stale in [expired, released, other_key] {
        assert!(!node.release("k", stale));
        assert!(!node.renew("k", stale, LEASE));
    }
    assert_eq!(node.row("k").token, current.token);
}

#[test]
fn renewal_never_shortens() {
    let (mut node, [a]) = setup();
    let grant = node.hold(a, "k");

    // A renewal for less than the remaining time succeeds, but changes nothing.
    assert!(node.renew("k", grant, 1));

    node.advance(LEASE - 1);
    assert!(node.renew("k", grant, 5000));

    node.advance(4000);
    assert_eq!(node.row("k").remaining, Millis(1000));
    node.advance(1000);
    node.assert_empty();
}

/// The lease and the wait end together, or a millisecond apart. In a tie, either outcome is right.
#[test]
fn wait_has_one_outcome() {
    for (lease, limit) in [(20, 20), (20, 21), (21, 20)] {
        let (mut node, [a, b]) = setup();
        granted(node.acquire(a, "k", lease, Wait::No, None));
        node.acquire(b, "k", LEASE, wait(limit), None);
        node.advance(2 * LEASE);

        match node.completions()[..] {
            [(_, WaitOutcome::Granted(_))] => assert!(lease <= limit),
            [(_, WaitOutcome::TimedOut)] => assert!(limit <= lease),
            ref other => panic!("{other:?}"),
        }
        node.assert_empty();
    }
}

#[test]
fn unlimited_wait_lasts_years() {
    const YEAR: u64 = 365 * 24 * 60 * 60 * 1000;
    let (mut node, [a, b]) = setup();
    let grant = node.hold(a, "k");
    node.queue(b, "k", None);

    for _ in 0..3 {
        assert!(node.renew("k", grant, YEAR));
        node.advance(YEAR - 1);
    }
    node.expect_grant_after(1, b);
}

#[test]
fn later_waiter_times_out_first() {
    let (mut node, [a, b, c]) = setup();
    node.hold(a, "k");
    node.acquire(b, "k", LEASE, wait(200), None);
    node.acquire(c, "k", LEASE, wait(100), None);

    node.advance(150);
    assert_eq!(node.completions(), [(c, WaitOutcome::TimedOut)]);
    node.release_holder("k");
    node.expect_grant(b);
}

#[test]
fn failed_requests_leave_no_state() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");

    // One request would block, one times out, one is cancelled, and one is cancelled but never
    // sent. All are first attempts, which need no deduplication entry.
    node.acquire(b, "k", LEASE, Wait::No, tag(1, 0));
    node.acquire(b, "k", LEASE, wait(1), tag(2, 0));
    node.queue(b, "k", tag(3, 0));
    assert!(node.cancel(b, "k", tag(3, 0)));
    assert!(!node.cancel(b, "k", tag(4, 0)));

    node.advance(1);
    node.completions();
    node.release_holder("k");
    node.assert_empty();
}

#[test]
fn mass_expiry_does_not_delay_other_users() {
    for flood_of_waits in [false, true] {
        let (mut node, [flooder, holder, waiter]) = setup();

        // One user has 2000 leases, or as many waits for one key, that all end after `LEASE`.
        let lease = if flood_of_waits { 2 * LEASE } else { LEASE };
        for number in 0..2000 {
            let name = format!("k{}", if flood_of_waits { 0 } else { number });
            node.submit(flooder, &name, Millis(lease), wait(LEASE), None);
        }

        // Another user's leases end a millisecond later, and all timers are then due at once.
        granted(node.acquire(holder, "job", LEASE + 1, Wait::No, None));
        let renewed = granted(node.acquire(holder, "renewed", LEASE + 1, Wait::No, None));
        node.queue(waiter, "job", None);
        node.advance(LEASE - 1);
        node.now = node.now.after(Millis(2));

        // The other user's requests are served long before the flood has been processed.
        assert!(node.handle_timeout(50));
        assert!(node.renew("renewed", renewed, LEASE));
        assert!(node.handle_timeout(50));
        let served = node
            .completions()
            .into_iter()
            .filter(|&(to, _)| to == waiter);
        assert!(matches!(
            Vec::from_iter(served)[..],
            [(_, WaitOutcome::Granted(_))]
        ));

        // The flooder keeps only its long lease, if it has one.
        node.advance(1);
        let stats = node.engine.stats();
        assert_eq!(stats.held, 2 + u64::from(flood_of_waits));
        assert_eq!(stats.waiting, 0);
    }
}

#[test]
fn mass_expiry_respects_budget() {
    let (mut node, [a, b]) = setup();
    node.request_many(a, 10_000);
    node.request_many(b, 10_000);

    // Each of the 10,000 expirations grants its key to a waiter.
    node.advance(LEASE - 1);
    node.now = node.now.after(Millis(1));
    // A budget of 100 therefore takes 100 calls, and only the last reports that nothing is left.
    for call in 1..=100 {
        assert_eq!(node.engine.handle_timeout(node.now, 100), call < 100);
        assert_eq!(node.completions().len(), 100);
    }
    node.engine.check_invariants();
}
