//! Granting, queueing, leases and limits.

use crate::fixture::*;

#[test]
fn grants_only_free_keys() {
    let (mut f, [a]) = setup();
    let grant = f.hold(a, "k");
    assert_eq!(f.try_acquire(a, "k"), WouldBlock);
    f.hold(a, "other");
    assert!(f.release("k", grant));
    f.hold(a, "k");
    assert_eq!(f.completions(), []);
}

#[test]
fn hands_over_in_fifo_order() {
    let (mut f, [a, b, c, d]) = setup();
    let mut grant = f.hold(a, "k");
    for waiter in [d, b, c] {
        f.queue(waiter, "k", tag(1, 0));
    }

    for waiter in [d, b, c] {
        assert!(f.release("k", grant));
        assert_eq!(f.try_acquire(a, "k"), WouldBlock);
        let next = f.expect_grant(waiter);
        assert!(next.token > grant.token);
        grant = next;
    }

    assert!(f.release("k", grant));
    f.assert_empty();
}

#[test]
fn lease_never_expires_early() {
    let (mut f, [a, b]) = setup();

    // The clock counts microseconds, and timers milliseconds. The lease starts between two ticks.
    f.now.0 += 1;
    granted(f.acquire(a, "k", 7, Wait::No, None));
    f.queue(b, "k", None);

    // One microsecond before the lease of 7 ms ends.
    f.now.0 += 7000 - 1;
    f.handle_timeout(100);
    assert_eq!(f.completions(), []);

    f.now.0 += 1000;
    f.handle_timeout(100);
    f.expect_grant(b);
}

#[test]
fn stale_tokens_have_no_effect() {
    let (mut f, [a]) = setup();
    let expired = f.hold(a, "k");
    f.advance(LEASE);
    assert!(!f.renew("k", expired, LEASE));

    let released = f.hold(a, "k");
    assert!(f.release("k", released));
    let current = f.hold(a, "k");
    let other_key = f.hold(a, "other");

    for stale in [expired, released, other_key] {
        assert!(!f.release("k", stale));
        assert!(!f.renew("k", stale, LEASE));
    }
    assert_eq!(f.row("k").token, current.token);
}

#[test]
fn renewal_never_shortens() {
    let (mut f, [a]) = setup();
    let grant = f.hold(a, "k");
    assert!(f.renew("k", grant, 1));

    f.advance(LEASE - 1);
    assert!(f.renew("k", grant, 5000));

    f.advance(4000);
    assert_eq!(f.row("k").remaining, Millis(1000));
    f.advance(1000);
    f.assert_empty();
}

#[test]
fn wait_has_one_outcome() {
    for (lease, limit) in [(20, 20), (20, 21), (21, 20)] {
        let (mut f, [a, b]) = setup();
        granted(f.acquire(a, "k", lease, Wait::No, None));
        f.acquire(b, "k", LEASE, wait(limit), None);
        f.advance(2 * LEASE);

        match f.completions()[..] {
            [(_, WaitOutcome::Granted(_))] => assert!(lease <= limit),
            [(_, WaitOutcome::TimedOut)] => assert!(limit <= lease),
            ref other => panic!("{other:?}"),
        }
        f.assert_empty();
    }
}

#[test]
fn unlimited_wait_lasts_years() {
    const YEAR: u64 = 365 * 24 * 60 * 60 * 1000;
    let (mut f, [a, b]) = setup();
    let grant = f.hold(a, "k");
    f.queue(b, "k", None);

    for _ in 0..3 {
        assert!(f.renew("k", grant, YEAR));
        f.advance(YEAR - 1);
    }
    f.expect_grant_after(1, b);
}

#[test]
fn later_waiter_times_out_first() {
    let (mut f, [a, b, c]) = setup();
    f.hold(a, "k");
    f.acquire(b, "k", LEASE, wait(200), None);
    f.acquire(c, "k", LEASE, wait(100), None);

    f.advance(150);
    assert_eq!(f.completions(), [(c, WaitOutcome::TimedOut)]);
    f.release_holder("k");
    f.expect_grant(b);
}

#[test]
fn failed_requests_leave_no_state() {
    let (mut f, [a, b]) = setup();
    f.hold(a, "k");

    f.acquire(b, "k", LEASE, Wait::No, tag(1, 0));
    f.acquire(b, "k", LEASE, wait(1), tag(2, 0));
    f.queue(b, "k", tag(3, 0));
    assert!(f.cancel(b, "k", tag(3, 0)));
    assert!(!f.cancel(b, "k", tag(4, 0)));

    f.advance(1);
    f.completions();
    f.release_holder("k");
    f.assert_empty();
}

#[test]
fn mass_expiry_does_not_delay_other_users() {
    for flood_of_waits in [false, true] {
        let (mut f, [flooder, holder, waiter]) = setup();

        // One user has 2000 leases, or as many waits for one key, that all end after `LEASE`.
        let lease = if flood_of_waits { 2 * LEASE } else { LEASE };
        for number in 0..2000 {
            let name = format!("k{}", if flood_of_waits { 0 } else { number });
            f.submit(flooder, &name, Millis(lease), wait(LEASE), None);
        }

        // Another user's leases end a millisecond later, and all timers are then due at once.
        granted(f.acquire(holder, "job", LEASE + 1, Wait::No, None));
        let renewed = granted(f.acquire(holder, "renewed", LEASE + 1, Wait::No, None));
        f.queue(waiter, "job", None);
        f.advance(LEASE - 1);
        f.now = f.now.after(Millis(2));

        // The other user's requests are served long before the flood has been processed.
        assert!(f.handle_timeout(50));
        assert!(f.renew("renewed", renewed, LEASE));
        assert!(f.handle_timeout(50));
        let served = f.completions().into_iter().filter(|&(to, _)| to == waiter);
        assert!(matches!(
            Vec::from_iter(served)[..],
            [(_, WaitOutcome::Granted(_))]
        ));

        // The flooder keeps only its long lease, if it has one.
        f.advance(1);
        let stats = f.engine.stats();
        assert_eq!(stats.held, 2 + u64::from(flood_of_waits));
        assert_eq!(stats.waiting, 0);
    }
}

#[test]
fn mass_expiry_respects_budget() {
    let (mut f, [a, b]) = setup();
    f.request_many(a, 10_000);
    f.request_many(b, 10_000);

    // Each of the 10,000 expirations grants its key to a waiter.
    f.advance(LEASE - 1);
    f.now = f.now.after(Millis(1));
    for call in 1..=100 {
        assert_eq!(f.engine.handle_timeout(f.now, 100), call < 100);
        assert_eq!(f.completions().len(), 100);
    }
    f.engine.check_invariants();
}
