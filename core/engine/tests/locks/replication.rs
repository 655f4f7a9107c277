//! Creating and applying records, promotion, pausing and demotion.

use crate::fixture::*;

/// A small part of a lease.
const SECOND: u64 = 1000;
/// A renewal for less than the time that is left, which does not extend the lease.
const SHORT_RENEWAL: u64 = 1;

#[test]
fn standby_is_passive() {
    let (mut node, [a]) = setup();
    let grant = granted(node.request(a, "k", tag(1, 0)));

    // No request, merge, revocation or timer may change the standby's table.
    let mut standby = node.standby();
    let a = standby.connect(1);
    let no_tokens = Rejected(RejectReason::TokensExhausted);
    assert_eq!(standby.try_acquire(a, "other"), no_tokens);
    assert!(!standby.release("k", grant));
    assert!(!standby.renew("k", grant, LEASE));
    assert!(!standby.cancel(a, "k", tag(1, 1)));
    standby.merge(&foreign(2, "other", 1));
    standby.disconnect(a, &[grant]);
    standby.advance(2 * LEASE);

    assert!(!standby.engine.has_records());
    assert_eq!(standby.engine.stats().held, 1);
    assert_eq!(standby.engine.stats().granted, 0);
    assert_eq!(standby.row("k").owner.user, user(1));
}

#[test]
fn promotion_restarts_or_keeps_leases() {
    for (leases, remaining) in [(Leases::Restart, LEASE), (Leases::Exact, SECOND)] {
        let (mut old, [a]) = setup();
        old.hold(a, "k");
        let mut new = old.standby();
        old.engine.demote();

        new.advance(LEASE - SECOND);
        new.promote(leases);
        new.replicate_to(&mut old);
        assert_eq!(old.contents(), new.contents());

        let b = new.connect(2);
        new.queue(b, "k", None);
        new.expect_grant_after(remaining, b);
    }
}

/// A renewal that does not extend the lease must not replace the duration that a restart uses.
#[test]
fn short_renewal_keeps_lease_duration() {
    let (mut old, [a]) = setup();
    let grant = old.hold(a, "k");
    old.advance(LEASE - 2 * SHORT_RENEWAL);
    assert!(old.renew("k", grant, SHORT_RENEWAL));

    let mut new = old.standby();
    new.promote(Leases::Restart);
    assert_eq!(new.row("k").remaining, Millis(LEASE));
}

#[test]
fn restarted_lease_survives_a_short_renewal_and_a_snapshot() {
    let (mut old, [a]) = setup();
    let grant = old.hold(a, "k");
    let mut new = old.standby();

    // The original lease ends between the promotion and the renewal.
    new.advance(LEASE - SECOND);
    new.promote(Leases::Restart);
    new.advance(2 * SECOND);
    assert!(new.renew("k", grant, SHORT_RENEWAL));

    // The chunks are as small as possible.
    let chunk_bytes = 1;
    let log_index = 0;
    let mut cursor = SnapshotCursor::default();
    let mut loader = SnapshotLoader::default();
    while let Some(chunk) = cursor.next_chunk(new.engine.table(), new.now, chunk_bytes) {
        loader.load_chunk(new.now, log_index, &chunk).unwrap();
    }

    let table = loader.finish().unwrap();
    let copy = table.grant(new.now, key("k"), grant.token).unwrap();
    assert_eq!(copy.remaining, Millis(LEASE - 2 * SECOND));
}

#[test]
fn restart_also_extends_merged_grants() {
    let (mut node, []) = setup();
    node.promote(Leases::Restart);
    node.advance(SECOND);
    // The merged lease counts as restarted at the promotion, a second ago.
    node.merge(&foreign(2, "k", 1));
    assert_eq!(node.row("k").remaining, Millis(LEASE - SECOND));
}

#[test]
fn promotion_gives_waiters_a_grace() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.queue(a, "k", None);
    node.queue(a, "k", tag(1, 0));
    node.queue(b, "k", tag(1, 0));
    // This leaves a deduplication entry for attempt 3, which must survive the failover too.
    node.cancel(b, "other", tag(9, 3));

    // The waiter without a tag cannot be retried, so it is dropped.
    let mut node = node.standby();
    node.promote(Leases::Restart);
    assert_eq!(node.row("k").waiters, 2);

    // Only `b` returns. An earlier attempt of its cancelled request is dropped.
    let b = node.connect(2);
    assert_eq!(node.request(b, "other", tag(9, 2)), StaleRetry);

    // Its retry for `k` waits until the grace of `a` has ended.
    node.queue(b, "k", tag(1, 1));
    node.release_holder("k");
    node.expect_grant_after(FAILOVER_GRACE, b);
}

#[test]
fn demotion_redirects_and_keeps_table() {
    let (mut node, [a, b, c]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", None);
    node.queue(c, "k", None);
    node.release_holder("k");
    let standby = node.standby();

    // `b` has been granted the key, but its reply has not been taken, so it is redirected too.
    node.engine.demote();
    assert_eq!(
        node.completions(),
        [b, c].map(|to| (to, WaitOutcome::Redirected))
    );

    // A close would remove this waiter from an active engine.
    node.disconnect(c, &[]);
    assert_eq!(node.contents(), standby.contents());
    assert_eq!(node.engine.poll_timeout(), None);
    assert!(!node.engine.has_records());
}

#[test]
fn install_keeps_connections() {
    let (mut node, [a, b]) = setup();
    let grant = node.hold(a, "k");
    node.queue(b, "k", None);

    node.engine.install(LockTable::default());
    assert_eq!(node.completions(), [(b, WaitOutcome::Redirected)]);
    assert!(!node.engine.has_records());
    assert!(!node.engine.table().holds(grant));

    node.promote(Leases::Restart);
    node.hold(b, "k");
    assert_eq!(node.row("k").owner.user, user(2));
}

#[test]
fn pause_postpones_records() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", None);
    node.engine.take_records();

    // A close and an expiry would each create a record.
    node.engine.set_paused(true);
    node.disconnect(b, &[]);
    node.advance(LEASE);
    assert!(!node.handle_timeout(STEP_BUDGET));
    assert!(!node.engine.has_records());

    // The close and the expiry take effect after the pause.
    node.engine.set_paused(false);
    node.run_due_work();
    node.assert_empty();
}

/// The engine restarts a lease whose reply was delayed. Without a delay, there is nothing to
/// record.
#[test]
fn restarted_lease_is_replicated() {
    let (mut node, [a]) = setup();
    let grant = node.hold(a, "k");
    let mut standby = node.standby();
    assert!(node.engine.restart_lease(node.now, grant));
    assert!(!node.engine.has_records());

    node.advance(SECOND);
    assert!(node.engine.restart_lease(node.now, grant));
    node.replicate_to(&mut standby);
    assert_eq!(standby.row("k").remaining, Millis(LEASE));

    // A grant that has ended is not confused with the next grant of its key.
    node.release_holder("k");
    node.hold(a, "k");
    assert!(!node.engine.restart_lease(node.now, grant));
}

#[test]
fn promotion_is_batched() {
    const KEYS: u64 = 1000;
    const BUDGET: u64 = KEYS / 5;

    // Each key has a holder and an untagged waiter.
    let (mut old, [a]) = setup();
    old.request_many(a, KEYS as usize);
    old.request_many(a, KEYS as usize);

    let mut new = old.standby();
    new.advance(LEASE - 1);
    new.promote(Leases::Restart);

    // Every lease has restarted at once, even that of the last key.
    let last_key = format!("k{}", KEYS - 1);
    assert_eq!(new.row(&last_key).remaining, Millis(LEASE));

    // The waiters cannot be retried, and no step removes more of them than its budget.
    let mut more = true;
    let mut waiting = KEYS;
    while more {
        more = new.handle_timeout(BUDGET as usize);
        let left = new.engine.stats().waiting;
        assert!(waiting - left <= BUDGET);
        waiting = left;
    }
    assert_eq!(waiting, 0);

    // Every holder has got a timer for its restarted lease.
    new.advance(LEASE - 1);
    assert_eq!(new.engine.stats().held, KEYS);
    new.advance(1);
    new.assert_empty();
}

#[test]
fn merged_grant_keeps_its_deadline_until_leases_restart() {
    let (mut node, []) = setup();
    node.merge(&foreign(1, "k", 1));
    assert_eq!(node.row("k").remaining, Millis(FOREIGN_REMAINING));

    node.engine.demote();
    node.promote(Leases::Restart);
    assert_eq!(node.row("k").remaining, Millis(LEASE));
}

#[test]
fn redirects_are_batched_while_table_changes() {
    const BATCH: u64 = 10;
    const WAITERS: u64 = 10 * BATCH;
    const CANCELLED: u64 = WAITERS / 2;

    /// Takes at most a batch of redirects, and returns the numbers of their requests.
    fn take_redirects(node: &mut Fixture) -> Vec<u64> {
        let mut numbers = Vec::new();
        while let Some(done) = node.engine.poll_completion() {
            assert_eq!(done.key.as_ref(), key("k"));
            assert_eq!(done.outcome, WaitOutcome::Redirected);
            numbers.push(done.tag.unwrap().number);
        }
        assert!(numbers.len() as u64 <= BATCH);
        numbers
    }

    let (mut old, [a]) = setup_with(|config| config.cleanup_batch_size = BATCH as u32);
    old.hold(a, "k");
    for number in 0..WAITERS {
        old.queue(a, "k", tag(number, 0));
    }
    let mut new = old.standby();

    // The demotion redirects the first batch.
    old.engine.demote();
    let mut redirected = take_redirects(&mut old);

    // The new active node cancels a waiter and reuses its slot, which the old one replicates.
    new.promote(Leases::Exact);
    let a = new.connect(1);
    assert!(new.cancel(a, "k", tag(CANCELLED, 0)));
    new.hold(a, "other");
    new.replicate_to(&mut old);
    redirected.extend(take_redirects(&mut old));

    // The table is replaced before the remaining batches.
    old.engine.install(LockTable::default());
    while old.engine.has_redirects() {
        old.engine.redirect_waiters();
        redirected.extend(take_redirects(&mut old));
    }

    // Each waiter is redirected once. The cancelled one comes early, before its slot is reused.
    let rest = (BATCH..WAITERS).filter(|&number| number != CANCELLED);
    let expected: Vec<_> = (0..BATCH).chain([CANCELLED]).chain(rest).collect();
    assert_eq!(redirected, expected);
}
