//! `max_memory` (Limits 8). The model in `tests/fuzz` checks the charges.

use crate::fixture::*;

const MAX_MEMORY: u64 = 64 << 10;
/// Deduplication entries and tombstones of stale releases may each use a sixteenth of
/// `MAX_MEMORY`, at 256 bytes apiece. This is the number of each that fits: 16.
const CAPACITY: u64 = MAX_MEMORY / 16 / 256;
/// Exceeds the charge for any request here: 1344 bytes, and three copies of a short key.
const MAX_CHARGE: u64 = 1400;
/// Far more requests than fit in `MAX_MEMORY`, which holds about 50.
const MANY_REQUESTS: usize = 1000;
/// Far more stale releases than `CAPACITY`. They use the token counters from 1 up to this.
const MANY_RELEASES: u64 = 100;
/// A token counter that none of those releases uses.
const OTHER_COUNTER: u64 = 2 * MANY_RELEASES;
/// The reply to a new request while the node is full.
const FULL: AcquireResult = Rejected(RejectReason::MaxMemory(MAX_MEMORY));

fn limited<const N: usize>() -> (Fixture, [ConnectionId; N]) {
    setup_with(|config| config.max_memory = MAX_MEMORY)
}

/// Remembers a release from `sender` of the unknown token with this `counter`.
fn stale_release(node: &mut Fixture, sender: u8, counter: u64) {
    let only_user = None;
    let force = false;
    let release = StaleRelease::new(key("k"), only_user, force).sent_by(user(sender));
    let token = foreign(sender, "k", counter).token;
    node.engine.remember_release(node.now, token, release);
}

/// Returns the counters of the tokens whose releases are remembered.
fn stale_counters(node: &Fixture) -> Vec<u64> {
    let counter = |record| match record {
        Record::ReleaseRemembered { token, .. } => Some(token.get() & u64::from(MAX_COUNTER)),
        _ => None,
    };
    node.contents().into_iter().filter_map(counter).collect()
}

#[test]
fn only_new_requests_are_rejected() {
    let (mut node, [a, b]) = limited();

    // One key has a holder and two waiters, and other keys fill the memory.
    let held = granted(node.request(a, "k", tag(1, 0)));
    node.queue(b, "k", tag(1, 0));
    node.queue(b, "k", tag(2, 0));
    node.request_many(a, MANY_REQUESTS);
    let full = node.engine.stats();

    // The last request that was admitted may exceed the limit by its own charge.
    assert!((MAX_MEMORY..MAX_MEMORY + MAX_CHARGE).contains(&full.memory_used));

    // New holders and waiters are rejected, which adds nothing to the log.
    node.engine.take_records();
    for name in ["k", "new"] {
        assert_eq!(node.request(b, name, None), FULL);
    }
    assert_eq!(node.try_acquire(b, "k"), WouldBlock);
    assert!(!node.engine.has_records());

    // A merge exceeds the limit, so the node stays full while the requests below end.
    node.merge(&foreign(3, "merged", OTHER_COUNTER));

    // Retries from new connections, renewals and attaches still succeed.
    let a = node.connect(1);
    let b = node.connect(2);
    assert_eq!(node.request(a, "k", tag(1, 1)), Granted(held));
    node.queue(b, "k", tag(1, 1));
    assert!(node.renew("k", held, LEASE));
    let token = node.row("k0").token;
    assert!(node.attach(b, "k0", token).is_some());

    // So do a release, the grant to a waiter and a cancel.
    assert!(node.release("k", held));
    node.expect_grant(b);
    assert!(node.engine.stats().memory_used >= MAX_MEMORY);
    assert!(node.cancel(b, "k", tag(2, 0)));

    // Every lease expires, and then every deduplication entry.
    let retention = EngineConfig::default().dedup_retention;
    node.advance(LEASE + retention.0);
    assert_eq!(node.engine.stats().memory_used, 0);
    node.hold(a, "new");
}

/// Neither can be refused, so a user could otherwise exceed its limit.
#[test]
fn retry_and_attach_from_new_connections_add_no_charge() {
    let (mut node, [a]) = limited();
    let retried = granted(node.request(a, "retried", tag(1, 0)));
    let token = node.hold(a, "attached").token;
    // This grant keeps the first connection's owner in use.
    node.hold(a, "unchanged");
    let before = node.engine.stats().memory_used;

    let b = node.connect(1);
    let c = node.connect(2);
    assert_eq!(node.request(b, "retried", tag(1, 1)), Granted(retried));
    assert!(node.attach(c, "attached", token).is_some());
    assert_eq!(node.engine.stats().memory_used, before);
}

#[test]
fn replication_and_merges_exceed_the_limit() {
    let (mut large, [a]) = setup();
    let (mut small, [b]) = limited();
    large.request_many(a, MANY_REQUESTS);
    for counter in 1..=MANY_RELEASES {
        stale_release(&mut large, 1, counter);
    }

    // The small node becomes a standby with an empty table, and replicates everything.
    small.engine.install(LockTable::default());
    large.replicate_to(&mut small);
    assert_eq!(small.contents(), large.contents());
    assert_eq!(
        small.engine.stats().memory_used,
        large.engine.stats().memory_used
    );

    // Once it is active, a merge adds one more tombstone and one more grant.
    small.promote(Leases::Restart);
    let release = StaleRelease::default();
    let token = foreign(2, "k", MANY_RELEASES + 1).token;
    let tombstone = Record::ReleaseRemembered { token, release };
    small.engine.merge(small.now, tombstone);
    small.merge(&foreign(2, "merged", OTHER_COUNTER));
    assert_eq!(small.engine.stats().held, MANY_REQUESTS as u64 + 1);
    assert_eq!(stale_counters(&small).len() as u64, MANY_RELEASES + 1);

    // The limit still applies to new requests.
    assert_eq!(small.try_acquire(b, "new"), FULL);
}

#[test]
fn dedup_evicts_oldest_of_largest_user() {
    const EVICTED: u64 = 5;
    let (mut node, [a, flooder]) = limited();

    // Each cancel of a retry leaves an entry. One is `a`'s, and the flooder fills the rest.
    node.cancel(a, "k", tag(1, 1));
    for number in 1..CAPACITY {
        node.cancel(flooder, "k", tag(number, 1));
    }

    // The flooder refreshes request 1, so its further requests evict those from 2 on.
    node.cancel(flooder, "k", tag(1, 1));
    for number in CAPACITY..CAPACITY + EVICTED {
        node.cancel(flooder, "k", tag(number, 1));
    }
    let stats = node.engine.stats();
    assert_eq!(stats.dedup_entries, CAPACITY);
    assert_eq!(stats.dedup_evictions, EVICTED);
    assert_eq!(node.standby().contents(), node.contents());

    // A request whose entry is left has its older attempt dropped.
    assert_eq!(node.request(a, "k", tag(1, 0)), StaleRetry);
    let last_evicted = 1 + EVICTED;
    for (number, is_kept) in [
        (1, true),
        (2, false),
        (last_evicted, false),
        (last_evicted + 1, true),
    ] {
        let result = node.request(flooder, "k", tag(number, 0));
        assert_eq!(result == StaleRetry, is_kept, "request {number}");
    }
}

#[test]
fn tombstones_evict_oldest_of_largest_user() {
    let (mut node, []) = limited();
    stale_release(&mut node, 1, OTHER_COUNTER);

    // The counters descend, so the newest tombstones have the lowest ones.
    for counter in (1..=MANY_RELEASES).rev() {
        stale_release(&mut node, 2, counter);
    }

    // The other user keeps its tombstone, although that is the oldest.
    let expected: Vec<_> = (1..CAPACITY).chain([OTHER_COUNTER]).collect();
    assert_eq!(stale_counters(&node), expected);
    assert_eq!(node.standby().contents(), node.contents());
}

#[test]
fn tombstones_are_bounded_whatever_the_budget() {
    const MAX_STALE_RELEASES: usize = 100_000;
    // By its share of this, the cache could hold 2²⁸ tombstones.
    const HUGE_MEMORY: u64 = 1 << 40;

    let (mut node, []) = setup_with(|config| config.max_memory = HUGE_MEMORY);
    for counter in 1..=MAX_STALE_RELEASES as u64 + 10 {
        stale_release(&mut node, 1, counter);
    }
    assert_eq!(stale_counters(&node).len(), MAX_STALE_RELEASES);
}
