//! `max_memory` (Limits 8). The model in `tests/fuzz` checks the charges.

use crate::fixture::*;

/// Deduplication entries and tombstones of stale releases may each use a sixteenth of this. At 256
/// bytes apiece, that is 16 of each.
const MAX_MEMORY: u64 = 64 << 10;
/// The charge for a request: 1344 bytes, and three copies of a key that is shorter than 19 bytes.
const MAX_CHARGE: u64 = 1400;

fn limited<const N: usize>() -> (Fixture, [ConnectionId; N]) {
    setup_with(|config| config.max_memory = MAX_MEMORY)
}

/// Remembers a release from `sender` of the unknown token with this `counter`.
fn stale_release(node: &mut Fixture, sender: u8, counter: u64) {
    let release = StaleRelease::new(key("k"), None, false).sent_by(user(sender));
    let token = foreign(sender, "k", counter).token;
    node.engine.remember_release(node.now, token, release);
}

/// Returns the counters of the tokens whose releases are remembered.
fn stale_counters(node: &Fixture) -> Vec<u64> {
    let counter = |record| match record {
        Record::ReleaseRemembered { token, .. } => Some(token.get() & 0xffff),
        _ => None,
    };
    node.contents().into_iter().filter_map(counter).collect()
}

#[test]
fn only_new_requests_are_rejected() {
    let (mut node, [a, b]) = limited();
    let held = granted(node.request(a, "k", tag(1, 0)));
    node.queue(b, "k", tag(1, 0));
    node.queue(b, "k", tag(2, 0));
    node.request_many(a, 1000);
    let full = node.engine.stats();

    // The last request that was admitted may exceed the limit by its own charge.
    assert!((MAX_MEMORY..MAX_MEMORY + MAX_CHARGE).contains(&full.memory_used));

    node.engine.take_records();
    for name in ["k", "new"] {
        let busy = Rejected(RejectReason::MaxMemory(MAX_MEMORY));
        assert_eq!(node.request(b, name, None), busy);
    }
    assert_eq!(node.try_acquire(b, "k"), WouldBlock);
    assert!(!node.engine.has_records());

    // A merge exceeds the limit, so the node stays full while the requests below end.
    node.merge(&foreign(3, "merged", 200));
    let a = node.connect(1);
    let b = node.connect(2);

    assert_eq!(node.request(a, "k", tag(1, 1)), Granted(held));
    node.queue(b, "k", tag(1, 1));
    assert!(node.renew("k", held, LEASE));
    let token = node.row("k0").token;
    assert!(node.attach(b, "k0", token).is_some());

    assert!(node.release("k", held));
    node.expect_grant(b);
    assert!(node.engine.stats().memory_used >= MAX_MEMORY);
    assert!(node.cancel(b, "k", tag(2, 0)));

    // Every lease expires, and after the default retention of 600 s every deduplication entry.
    node.advance(1_000_000);
    assert_eq!(node.engine.stats().memory_used, 0);
    node.hold(a, "new");
}

/// Neither can be refused, so a user could otherwise exceed its limit.
#[test]
fn retry_and_attach_from_new_connections_add_no_charge() {
    let (mut node, [a]) = limited();
    let retried = granted(node.request(a, "retried", tag(1, 0)));
    node.hold(a, "attached");
    let token = node.row("attached").token;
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
    large.request_many(a, 1000);
    (1..=100).for_each(|counter| stale_release(&mut large, 1, counter));

    small.engine.install(LockTable::default());
    large.replicate_to(&mut small);
    assert_eq!(small.contents(), large.contents());
    assert_eq!(
        small.engine.stats().memory_used,
        large.engine.stats().memory_used
    );

    small.promote(Leases::Restart);
    let release = StaleRelease::default();
    let token = foreign(2, "k", 101).token;
    let tombstone = Record::ReleaseRemembered { token, release };
    small.engine.merge(small.now, tombstone);
    small.merge(&foreign(2, "merged", 200));
    assert_eq!(small.engine.stats().held, 1001);
    assert_eq!(stale_counters(&small).len(), 101);
    let busy = Rejected(RejectReason::MaxMemory(MAX_MEMORY));
    assert_eq!(small.try_acquire(b, "new"), busy);
}

#[test]
fn dedup_evicts_oldest_of_largest_user() {
    let (mut node, [a, flooder]) = limited();
    node.cancel(a, "k", tag(1, 1));

    // Request 1 is refreshed once the table is full, so requests 2 to 6 are the oldest.
    for number in (1..=15).chain([1]).chain(16..=20) {
        node.cancel(flooder, "k", tag(number, 1));
    }
    let stats = node.engine.stats();
    assert_eq!((stats.dedup_entries, stats.dedup_evictions), (16, 5));
    assert_eq!(node.standby().contents(), node.contents());

    // A request whose entry is left has its older attempt dropped.
    assert_eq!(node.request(a, "k", tag(1, 0)), StaleRetry);
    for (number, is_kept) in [(1, true), (2, false), (6, false), (7, true)] {
        let result = node.request(flooder, "k", tag(number, 0));
        assert_eq!(result == StaleRetry, is_kept, "request {number}");
    }
}

#[test]
fn tombstones_evict_oldest_of_largest_user() {
    let (mut node, []) = limited();
    stale_release(&mut node, 1, 200);
    // The counters descend, so the last 15 to arrive are 15 to 1.
    for counter in (1..=100).rev() {
        stale_release(&mut node, 2, counter);
    }

    assert_eq!(stale_counters(&node), Vec::from_iter((1..=15).chain([200])));
    assert_eq!(node.standby().contents(), node.contents());
}

#[test]
fn tombstones_are_bounded_whatever_the_budget() {
    const MAX_STALE_RELEASES: usize = 100_000;

    let (mut node, []) = setup_with(|config| config.max_memory = 1 << 40);
    for counter in 1..=MAX_STALE_RELEASES as u64 + 10 {
        stale_release(&mut node, 1, counter);
    }
    assert_eq!(stale_counters(&node).len(), MAX_STALE_RELEASES);
}
