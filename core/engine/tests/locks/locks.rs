//! Exclusive locks: granting, queueing, and the expiry of leases and waits.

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
    const SHORT_LEASE: u64 = 7;
    const MICROS_PER_MILLI: u64 = 1000;
    let (mut node, [a, b]) = setup();

    // The clock counts microseconds, and timers milliseconds. The lease starts between two ticks.
    node.now.0 += 1;
    granted(node.acquire(a, "k", SHORT_LEASE, Wait::No, None));
    node.queue(b, "k", None);

    // This tick is one microsecond before the end of the lease.
    node.now.0 += SHORT_LEASE * MICROS_PER_MILLI - 1;
    node.handle_timeout(STEP_BUDGET);
    assert_eq!(node.completions(), []);

    // The timer fires at the next tick.
    node.now.0 += MICROS_PER_MILLI;
    node.handle_timeout(STEP_BUDGET);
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

    // Every change to the table is logged, so these requests must add no record.
    node.engine.take_records();
    for stale in [expired, released, other_key] {
        assert!(!node.release("k", stale));
        assert!(!node.renew("k", stale, LEASE));
    }
    assert!(!node.engine.has_records());
    assert_eq!(node.row("k").token, current.token);
}

#[test]
fn renewal_never_shortens() {
    const RENEWAL: u64 = 5000;
    const REST: u64 = 1000;
    let (mut node, [a]) = setup();
    let grant = node.hold(a, "k");

    // A renewal for less than the remaining time succeeds, but changes nothing.
    assert!(node.renew("k", grant, 1));
    node.advance(LEASE - 1);

    // A renewal for more than the remaining time sets a new deadline.
    assert!(node.renew("k", grant, RENEWAL));
    node.advance(RENEWAL - REST);
    assert_eq!(node.row("k").remaining, Millis(REST));
    node.advance(REST);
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
    const LONG_WAIT: u64 = 200;
    const SHORT_WAIT: u64 = 100;
    let (mut node, [a, b, c]) = setup();
    node.hold(a, "k");
    node.acquire(b, "k", LEASE, wait(LONG_WAIT), None);
    node.acquire(c, "k", LEASE, wait(SHORT_WAIT), None);

    node.advance(SHORT_WAIT.midpoint(LONG_WAIT));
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
    assert_eq!(node.acquire(b, "k", LEASE, Wait::No, tag(1, 0)), WouldBlock);
    assert_eq!(node.acquire(b, "k", LEASE, wait(1), tag(2, 0)), Queued);
    node.queue(b, "k", tag(3, 0));
    assert!(node.cancel(b, "k", tag(3, 0)));
    assert!(!node.cancel(b, "k", tag(4, 0)));
    node.advance(1);
    assert_eq!(node.completions(), [(b, WaitOutcome::TimedOut)]);

    node.release_holder("k");
    node.assert_empty();
}

#[test]
fn mass_expiry_does_not_delay_other_users() {
    // Users take turns among the due timers that a step has moved to its backlog. It moves 64 for
    // each unit of budget, so one step reaches the timers behind this flood.
    const FLOOD: usize = 2000;
    const BUDGET: usize = 50;

    for flood_of_waits in [false, true] {
        let (mut node, [flooder, holder, waiter]) = setup();

        // One user has many leases, or many waits for one key, that all end after `LEASE`.
        if flood_of_waits {
            // The first request is granted, and outlasts the waits of the others.
            for _ in 0..FLOOD {
                node.submit(flooder, "k0", Millis(2 * LEASE), wait(LEASE), None);
            }
        } else {
            node.request_many(flooder, FLOOD);
        }

        // Another user's leases end a millisecond later, and all timers are then due at once.
        granted(node.acquire(holder, "job", LEASE + 1, Wait::No, None));
        let renewed = granted(node.acquire(holder, "renewed", LEASE + 1, Wait::No, None));
        node.queue(waiter, "job", None);
        node.advance(LEASE - 1);
        node.advance_without_timers(2);

        // The first step fills the backlog, and a lease that waits there can still be renewed.
        assert!(node.handle_timeout(BUDGET));
        assert!(node.renew("renewed", renewed, LEASE));

        // The second step expires the other lease, long before the flood has been processed.
        assert!(node.handle_timeout(BUDGET));
        let mut served = node.completions();
        served.retain(|&(to, _)| to == waiter);
        assert!(matches!(served[..], [(_, WaitOutcome::Granted(_))]));

        // Only "job" and "renewed" are left, and the flooder's long lease if it has one.
        node.advance(1);
        let stats = node.engine.stats();
        assert_eq!(stats.held, 2 + u64::from(flood_of_waits));
        assert_eq!(stats.waiting, 0);
    }
}

#[test]
fn mass_expiry_respects_budget() {
    const BUDGET: usize = 100;
    const STEPS: usize = 100;

    // Every key has a holder and a waiter, and all leases become due at once.
    let (mut node, [a, b]) = setup();
    node.request_many(a, STEPS * BUDGET);
    node.request_many(b, STEPS * BUDGET);
    node.advance(LEASE - 1);
    node.advance_without_timers(1);

    // Each expiration costs one unit, and grants its key to the waiter.
    for step in 1..=STEPS {
        let more = node.engine.handle_timeout(node.now, BUDGET);
        assert_eq!(more, step < STEPS);
        assert_eq!(node.completions().len(), BUDGET);
    }
    node.engine.check_invariants();
}
