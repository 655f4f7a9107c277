//! Inspection, paging and statistics.

use crate::fixture::*;
use fairlock_protocol::Prefix;
use std::collections::BTreeSet;

const SECOND: u64 = 1000;
/// The rows per step of a listing for which their number does not matter.
const PAGE: usize = 100;
/// The number of entries to request from a ranking of `TopKeysScan`.
const TOP: usize = 3;

/// Lists all keys in steps of up to `limit` rows, and pauses the cursor after some of the steps.
fn list(node: &Fixture, prefix: &str, after: Option<&Key>, limit: usize) -> Vec<Key> {
    let mut cursor = ListCursor::new(
        Prefix::from_encoded(prefix.as_bytes()),
        after.map(Key::as_ref),
    );

    let mut keys = Vec::new();
    loop {
        let before = keys.len();
        let more = cursor.next_rows(node.engine.table(), node.now, limit, |row| {
            keys.push(row.key.to_key())
        });
        assert!(keys.len() - before <= limit);
        if !more {
            return keys;
        }

        // A pause discards the cursor's buffer, which must not change the result.
        if keys.len() % 2 == 1 {
            cursor.pause();
        }
    }
}

#[test]
fn inspect_describes_holder() {
    const ELAPSED: u64 = 10 * SECOND;
    let (mut node, [a, b]) = setup();
    let grant = node.hold(a, "k");
    node.queue(b, "k", None);
    node.advance(ELAPSED);

    let row = node.row("k");
    assert_eq!(row.key, key("k"));
    assert_eq!(row.token, grant.token);
    assert_eq!(row.waiters, 1);
    assert_eq!(row.remaining, Millis(LEASE - ELAPSED));
    assert_eq!(row.held_for, Millis(ELAPSED));
    assert_eq!(row.owner.name().encoded(), b"worker");
    assert_eq!(row.owner.address(), "host:1");
}

#[test]
fn listing_and_inspection_describe_oldest_holder() {
    let (mut node, [a, b]) = setup();
    let shared = GrantOptions {
        mode: Mode::Shared,
        ..Millis(LEASE).into()
    };
    let oldest = granted(node.submit(a, "k", shared.clone(), Wait::No, None)).token;
    granted(node.submit(b, "k", shared, Wait::No, None));

    let mut cursor = ListCursor::new(Prefix::ALL, None);
    let mut rows = Vec::new();
    let mut more = true;
    while more {
        more = cursor.next_rows(node.engine.table(), node.now, 1, |row| {
            rows.push((row.token, row.holders))
        });
    }
    assert_eq!(rows, [(oldest, 2)]);
    assert_eq!(node.row("k").token, oldest);
}

#[test]
fn queue_cursor_survives_departures() {
    // A holder and four waiters arrive 100 ms apart, so each row shows which waiter it is.
    let (mut node, clients) = setup::<5>();
    for client in clients {
        node.request(client, "k", tag(1, 0));
        node.advance(100);
    }

    // The position of each waiter, and the time for which it has waited.
    let rows = |node: &Fixture, after| -> Vec<_> {
        let rows = node.engine.table().waiters(node.now, key("k"), after);
        rows.map(|row| (row.position, row.waited.0)).collect()
    };
    assert_eq!(rows(&node, None), [(1, 400), (2, 300), (3, 200), (4, 100)]);

    let row = node.engine.table().waiters(node.now, key("k"), None).nth(1);
    let second = row.map(|row| row.cursor);
    assert_eq!(rows(&node, second), [(3, 200), (4, 100)]);

    // The cursor stays valid when its own waiter, the second, leaves.
    assert!(node.cancel(clients[2], "k", tag(1, 0)));
    assert_eq!(rows(&node, second), [(3, 200), (4, 100)]);

    // The first and third waiters get the key in turn. Positions count on from the cursor's, so the
    // fourth waiter is now listed at position 3.
    node.release_holder("k");
    node.release_holder("k");
    assert_eq!(rows(&node, second), [(3, 100)]);
}

#[test]
fn paging_resumes_after_failover() {
    // A listing goes through 512 shards, so each has about 40 keys.
    const KEYS: usize = 20_000;
    // Pages below that size end within a shard, and odd ones make `list` pause there.
    const SMALL_PAGE: usize = 33;
    const TINY_PAGE: usize = 7;
    // Arbitrary positions in the listing.
    const EARLY: usize = 77;
    const LATE: usize = 12_345;

    // The first node lists every key once.
    let (mut node, [a]) = setup();
    node.request_many(a, KEYS);
    let all = list(&node, "", None, PAGE);
    assert_eq!(all.len(), KEYS);
    assert_eq!(BTreeSet::from_iter(&all).len(), KEYS);

    // Its successor continues in the same order after any of them.
    let mut node = node.standby();
    node.promote(Leases::Restart);
    for index in [0, EARLY, LATE, KEYS - 1] {
        let rest = list(&node, "", Some(&all[index]), SMALL_PAGE);
        assert_eq!(rest, all[index + 1..]);
    }

    // A prefix keeps that order too.
    let matching = all.iter().filter(|key| key.encoded().starts_with(b"k1"));
    assert!(matching.eq(&list(&node, "k1", None, TINY_PAGE)));
    assert_eq!(list(&node, "none", None, TINY_PAGE), []);

    // A listing also resumes at the right place after a key that has been freed.
    let freed = &all[EARLY];
    node.release_holder(std::str::from_utf8(freed.bytes()).unwrap());
    assert_eq!(list(&node, "", Some(freed), PAGE), all[EARLY + 1..]);
}

/// A key that stays held is listed exactly once, and a freed one is not listed afterwards.
#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn paging_tolerates_changes() {
    const KEYS: usize = 1000;
    // Small, so that the table changes hundreds of times during the listing.
    const ROWS_PER_STEP: usize = 3;

    let (mut node, [a]) = setup();
    node.request_many(a, KEYS);
    let mut unseen = BTreeSet::from_iter(list(&node, "", None, PAGE));

    let mut cursor = ListCursor::new(Prefix::ALL, None);
    for step in 0.. {
        let more = cursor.next_rows(node.engine.table(), node.now, ROWS_PER_STEP, |row| {
            let name = &*row.key.bytes();
            let was_unseen = unseen.remove(name);
            assert!(was_unseen || name.starts_with(b"new"));
        });
        if !more {
            break;
        }

        // One old key is freed, whether or not it has been listed, and one new key is held.
        let name = format!("k{step}");
        node.release_holder(&name);
        unseen.remove(name.as_bytes());
        node.hold(a, &format!("new{step}"));
    }
    assert!(unseen.is_empty());
}

#[test]
fn top_keys_are_found_incrementally() {
    // A step scans 4096 keys, so a round takes three. Each step finds at least one of the queues.
    const KEYS: usize = 10_000;
    let (mut node, [a]) = setup();
    node.request_many(a, KEYS);
    for (name, length) in [("k9999", 3), ("k5000", 2), ("k1", 5), ("k8", 1)] {
        for _ in 0..length {
            node.queue(a, name, None);
        }
    }

    // The scan completes one round, and starts the next.
    let mut scan = TopKeysScan::default();
    for rounds in [0, 0, 1, 1] {
        scan.step(node.engine.table());
        assert_eq!(scan.rounds(), rounds);
    }

    // The handover shortens the queue of `k1`, and ends the second oldest grant.
    node.release_holder("k1");
    let queues =
        [("k1", 4), ("k9999", 3), ("k5000", 2)].map(|(name, length)| (key(name).to_key(), length));
    assert_eq!(scan.longest_queues(node.engine.table(), TOP), queues);
    assert_eq!(
        scan.oldest_grants(node.engine.table(), node.now, TOP),
        ["k0", "k2", "k3"].map(|name| node.row(name))
    );
}

#[test]
fn oldest_wait_omits_campaigns() {
    let (mut node, [a, b]) = setup();
    let campaign = GrantOptions {
        campaign: true,
        ..Millis(LEASE).into()
    };
    node.hold(a, "election");
    node.hold(a, "k");
    node.submit(b, "election", campaign, Wait::Forever, None);

    // The campaign has waited 3 s in the end, the waiter for `k` 2 s, and the last waiter 1 s.
    for name in ["k", "election"] {
        node.advance(SECOND);
        node.queue(b, name, None);
    }
    node.advance(SECOND);

    let mut scan = TopKeysScan::default();
    scan.step(node.engine.table());
    assert_eq!(
        scan.oldest_wait(node.engine.table(), node.now),
        Millis(2 * SECOND)
    );

    // Once `k` is handed over, the last waiter counts, and not the older campaign ahead of it.
    node.release_holder("k");
    assert_eq!(
        scan.oldest_wait(node.engine.table(), node.now),
        Millis(SECOND)
    );
}

/// Candidates that wait behind a leader are normal. A queue counts if its holder or one of its
/// waiters is not a campaign.
#[test]
fn longest_queues_omit_healthy_elections() {
    let (mut node, [a, b]) = setup();
    let campaign = GrantOptions {
        campaign: true,
        ..Millis(LEASE).into()
    };

    // Each key gets one waiter. The first campaigns for `healthy` and `mixed` become their holders.
    node.hold(a, "blocked");
    for name in ["blocked", "healthy", "healthy", "mixed"] {
        node.submit(b, name, campaign.clone(), Wait::Forever, None);
    }
    node.queue(b, "mixed", None);

    let mut scan = TopKeysScan::default();
    scan.step(node.engine.table());
    let queues = ["blocked", "mixed"].map(|name| (key(name).to_key(), 1));
    assert_eq!(scan.longest_queues(node.engine.table(), TOP), queues);
}

#[test]
fn statistics_count_each_grant_wait_and_hold_once() {
    // The charge for a request is a fixed part, and three copies of its key.
    const CHARGE: u64 = 1344 + 3 * "other".len() as u64;

    // One waiter stays, and one times out after a few milliseconds.
    let (mut node, [a, b]) = setup();
    let grant = node.hold(a, "k");
    node.queue(b, "k", None);
    node.acquire(b, "k", LEASE, wait(5), None);

    // The first grant is renewed, and released after 15 s in all.
    node.advance(10 * SECOND);
    node.renew("k", grant, LEASE);
    node.advance(5 * SECOND);
    node.release("k", grant);

    // The waiter's grant expires, and a third grant stays held.
    node.advance(LEASE);
    node.hold(a, "other");

    let expected = EngineStats {
        held: 1,
        holders: HolderCounts {
            exclusive: 1,
            ..HolderCounts::default()
        },
        keys: 1,
        connections: 2,
        memory_used: CHARGE,
        max_memory: EngineConfig::default().max_memory,
        granted: 3,
        waiter_grants: 1,
        // Timed out, cancelled, disconnected.
        failed_waits: [1, 0, 0],
        renewed: 1,
        released: 1,
        expired: 1,
        ..EngineStats::default()
    };
    assert_eq!(node.engine.stats(), expected);

    // One wait of 15 s, and holds of 15 s and 30 s.
    let waits = node.engine.wait_times();
    let holds = node.engine.hold_times();
    assert_eq!((waits.count(), waits.sum()), (1, 15.0));
    assert_eq!((holds.count(), holds.sum()), (2, 45.0));
}
