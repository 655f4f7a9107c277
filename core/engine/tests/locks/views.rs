//! Inspection, paging and statistics.

use crate::fixture::*;
use fairlock_protocol::Prefix;
use std::collections::BTreeSet;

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
        if keys.len() % 2 == 1 {
            cursor.pause();
        }
    }
}

#[test]
fn inspect_describes_holder() {
    let (mut node, [a, b]) = setup();
    let grant = node.hold(a, "k");
    node.queue(b, "k", None);
    node.advance(10_000);

    let row = node.row("k");
    assert_eq!(
        (row.key, row.token, row.waiters),
        (key("k"), grant.token, 1)
    );
    assert_eq!((row.remaining.0, row.held_for.0), (LEASE - 10_000, 10_000));
    assert_eq!(row.owner.name().encoded(), b"worker");
    assert_eq!(row.owner.address(), "host:1");
}

#[test]
fn listing_and_inspection_describe_oldest_holder() {
    let (mut node, clients) = setup::<2>();
    let [oldest, _] = clients.map(|client| {
        let options = GrantOptions {
            mode: Mode::Shared,
            ..Millis(LEASE).into()
        };
        granted(node.submit(client, "k", options, Wait::No, None)).token
    });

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

    // The cursor stays valid when its own waiter leaves, and when others do.
    assert!(node.cancel(clients[2], "k", tag(1, 0)));
    assert_eq!(rows(&node, second), [(3, 200), (4, 100)]);
    node.release_holder("k");
    node.release_holder("k");
    assert_eq!(rows(&node, second), [(3, 100)]);
}

#[test]
fn paging_resumes_after_failover() {
    let (mut node, [a]) = setup();
    node.request_many(a, 20_000);
    let all = list(&node, "", None, 100);
    assert_eq!(all.len(), 20_000);
    assert_eq!(BTreeSet::from_iter(&all).len(), 20_000);

    let mut node = node.standby();
    node.promote(Leases::Restart);
    for index in [0, 77, 12_345, 19_999] {
        assert_eq!(list(&node, "", Some(&all[index]), 33), all[index + 1..]);
    }

    let matching = all.iter().filter(|key| key.encoded().starts_with(b"k1"));
    assert!(matching.eq(&list(&node, "k1", None, 7)));
    assert_eq!(list(&node, "none", None, 7), []);

    // A listing also resumes at the right place after a key that has been freed.
    let freed = &all[77];
    node.release_holder(std::str::from_utf8(freed.bytes()).unwrap());
    assert_eq!(list(&node, "", Some(freed), 100), all[78..]);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn paging_tolerates_changes() {
    let (mut node, [a]) = setup();
    node.request_many(a, 1000);
    let mut unseen = BTreeSet::from_iter(list(&node, "", None, 100));

    let mut cursor = ListCursor::new(Prefix::ALL, None);
    for step in 0.. {
        let more = cursor.next_rows(node.engine.table(), node.now, 3, |row| {
            let name = &*row.key.bytes();
            assert!(unseen.remove(name) || name.starts_with(b"new"));
        });
        if !more {
            break;
        }

        let name = format!("k{step}");
        node.release_holder(&name);
        unseen.remove(name.as_bytes());
        node.hold(a, &format!("new{step}"));
    }
    assert!(unseen.is_empty());
}

#[test]
fn top_keys_are_found_incrementally() {
    let (mut node, [a]) = setup();
    node.request_many(a, 10_000);
    for (name, length) in [("k9999", 3), ("k5000", 2), ("k1", 5), ("k8", 1)] {
        (0..length).for_each(|_| node.queue(a, name, None));
    }

    // A step scans 4096 of the 10,000 slots, so a round takes three.
    let mut scan = TopKeysScan::default();
    for rounds in [0, 0, 1, 1] {
        scan.step(node.engine.table());
        assert_eq!(scan.rounds(), rounds);
    }

    // The handover shortens the queue of `k1`, and ends the second oldest grant.
    node.release_holder("k1");
    let queues =
        [("k1", 4), ("k9999", 3), ("k5000", 2)].map(|(name, length)| (key(name).to_key(), length));
    assert_eq!(scan.longest_queues(node.engine.table(), 3), queues);
    assert_eq!(
        scan.oldest_grants(node.engine.table(), node.now, 3),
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
        node.advance(1000);
        node.queue(b, name, None);
    }
    node.advance(1000);

    let mut scan = TopKeysScan::default();
    scan.step(node.engine.table());
    assert_eq!(
        scan.oldest_wait(node.engine.table(), node.now),
        Millis(2000)
    );
    node.release_holder("k");
    assert_eq!(
        scan.oldest_wait(node.engine.table(), node.now),
        Millis(1000)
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
    node.hold(a, "blocked");
    for name in ["blocked", "healthy", "healthy", "mixed"] {
        node.submit(b, name, campaign.clone(), Wait::Forever, None);
    }
    node.queue(b, "mixed", None);

    let mut scan = TopKeysScan::default();
    scan.step(node.engine.table());
    let queues = ["blocked", "mixed"].map(|name| (key(name).to_key(), 1));
    assert_eq!(scan.longest_queues(node.engine.table(), 3), queues);
}

#[test]
fn counters_and_histograms() {
    let (mut node, [a, b]) = setup();
    // The first grant is renewed and released. One waiter times out, and the other's grant expires.
    let grant = node.hold(a, "k");
    node.queue(b, "k", None);
    node.acquire(b, "k", LEASE, wait(5), None);
    node.advance(10_000);
    node.renew("k", grant, LEASE);
    node.advance(5000);
    node.release("k", grant);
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
        // One request of 1344 bytes, and three copies of its key.
        memory_used: 1344 + 3 * 5,
        max_memory: 4 << 30,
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
