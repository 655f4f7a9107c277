//! Inspection, paging and statistics.

use crate::fixture::*;
use fairlock_protocol::Prefix;
use std::collections::BTreeSet;

/// Lists all keys in steps of up to `limit` rows, and pauses the cursor after some of the steps.
fn list(f: &Fixture, prefix: &str, after: Option<&Key>, limit: usize) -> Vec<Key> {
    let mut cursor = ListCursor::new(
        Prefix::from_encoded(prefix.as_bytes()),
        after.map(Key::as_ref),
    );

    let mut keys = Vec::new();
    loop {
        let before = keys.len();
        let more = cursor.next_rows(f.engine.table(), f.now, limit, |row| {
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
    let (mut f, [a, b]) = setup();
    let grant = f.hold(a, "k");
    f.queue(b, "k", None);
    f.advance(10_000);

    let row = f.row("k");
    assert_eq!(
        (row.key, row.token, row.waiters),
        (key("k"), grant.token, 1)
    );
    assert_eq!((row.remaining.0, row.held_for.0), (20_000, 10_000));
    assert_eq!(row.owner.name().encoded(), b"worker");
    assert_eq!(row.owner.address(), "host:1");
}

#[test]
fn listing_and_inspection_describe_oldest_holder() {
    let (mut f, clients) = setup::<2>();
    let [oldest, _] = clients.map(|client| {
        let options = GrantOptions {
            mode: Mode::Shared,
            ..Millis(LEASE).into()
        };
        granted(f.submit(client, "k", options, Wait::No, None)).token
    });

    let mut cursor = ListCursor::new(Prefix::ALL, None);
    let mut rows = Vec::new();
    let mut more = true;
    while more {
        more = cursor.next_rows(f.engine.table(), f.now, 1, |row| {
            rows.push((row.token, row.holders))
        });
    }
    assert_eq!(rows, [(oldest, 2)]);
    assert_eq!(f.row("k").token, oldest);
}

#[test]
fn queue_cursor_survives_departures() {
    let (mut f, clients) = setup::<5>();
    for client in clients {
        f.request(client, "k", tag(1, 0));
        f.advance(100);
    }

    // The position of each waiter, and the time for which it has waited.
    let rows = |f: &Fixture, after| -> Vec<_> {
        let rows = f.engine.table().waiters(f.now, key("k"), after);
        rows.map(|row| (row.position, row.waited.0)).collect()
    };
    assert_eq!(rows(&f, None), [(1, 400), (2, 300), (3, 200), (4, 100)]);

    let row = f.engine.table().waiters(f.now, key("k"), None).nth(1);
    let second = row.map(|row| row.cursor);
    assert_eq!(rows(&f, second), [(3, 200), (4, 100)]);

    // The cursor stays valid when its own waiter leaves, and when later ones do.
    assert!(f.cancel(clients[2], "k", tag(1, 0)));
    assert_eq!(rows(&f, second), [(3, 200), (4, 100)]);
    f.release_holder("k");
    f.release_holder("k");
    assert_eq!(rows(&f, second), [(3, 100)]);
}

#[test]
fn paging_resumes_after_failover() {
    let (mut f, [a]) = setup();
    f.request_many(a, 20_000);
    let all = list(&f, "", None, 100);
    assert_eq!(all.len(), 20_000);
    assert_eq!(BTreeSet::from_iter(&all).len(), 20_000);

    let mut f = f.standby();
    f.promote(Leases::Restart);
    for index in [0, 77, 12_345, 19_999] {
        assert_eq!(list(&f, "", Some(&all[index]), 33), all[index + 1..]);
    }

    let matching = all.iter().filter(|key| key.encoded().starts_with(b"k1"));
    assert!(matching.eq(&list(&f, "k1", None, 7)));
    assert_eq!(list(&f, "none", None, 7), []);
    // A listing can also resume after a key that does not exist.
    assert!(all.ends_with(&list(&f, "", Some(&key("free").to_key()), 100)));
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn paging_tolerates_changes() {
    let (mut f, [a]) = setup();
    f.request_many(a, 1000);
    let mut unseen = BTreeSet::from_iter(list(&f, "", None, 100));

    let mut cursor = ListCursor::new(Prefix::ALL, None);
    for step in 0.. {
        let more = cursor.next_rows(f.engine.table(), f.now, 3, |row| {
            let name = &*row.key.bytes();
            assert!(unseen.remove(name) || name.starts_with(b"new"));
        });
        if !more {
            break;
        }

        let name = format!("k{step}");
        f.release_holder(&name);
        unseen.remove(name.as_bytes());
        f.hold(a, &format!("new{step}"));
    }
    assert!(unseen.is_empty());
}

#[test]
fn top_keys_are_found_incrementally() {
    let (mut f, [a]) = setup();
    f.request_many(a, 10_000);
    for (name, length) in [("k9999", 3), ("k5000", 2), ("k1", 5), ("k8", 1)] {
        (0..length).for_each(|_| f.queue(a, name, None));
    }

    // A step scans 4096 slots, so a round takes three.
    let mut scan = TopKeysScan::default();
    for rounds in [0, 0, 1, 1] {
        scan.step(f.engine.table());
        assert_eq!(scan.rounds(), rounds);
    }

    f.release_holder("k1");
    let queues =
        [("k1", 4), ("k9999", 3), ("k5000", 2)].map(|(name, length)| (key(name).to_key(), length));
    assert_eq!(scan.longest_queues(f.engine.table(), 3), queues);
    assert_eq!(
        scan.oldest_grants(f.engine.table(), f.now, 3),
        ["k0", "k2", "k3"].map(|name| f.row(name))
    );
}

#[test]
fn oldest_wait_omits_campaigns() {
    let (mut f, [a, b]) = setup();
    let campaign = GrantOptions {
        campaign: true,
        ..Millis(LEASE).into()
    };
    f.hold(a, "election");
    f.hold(a, "k");
    f.submit(b, "election", campaign, Wait::Forever, None);

    for name in ["k", "election"] {
        f.advance(1000);
        f.queue(b, name, None);
    }
    f.advance(1000);

    let mut scan = TopKeysScan::default();
    scan.step(f.engine.table());
    assert_eq!(scan.oldest_wait(f.engine.table(), f.now), Millis(2000));
    f.release_holder("k");
    assert_eq!(scan.oldest_wait(f.engine.table(), f.now), Millis(1000));
}

#[test]
fn longest_queues_omit_healthy_elections() {
    let (mut f, [a, b]) = setup();
    let campaign = GrantOptions {
        campaign: true,
        ..Millis(LEASE).into()
    };
    f.hold(a, "blocked");
    for name in ["blocked", "healthy", "healthy", "mixed"] {
        f.submit(b, name, campaign.clone(), Wait::Forever, None);
    }
    f.queue(b, "mixed", None);

    let mut scan = TopKeysScan::default();
    scan.step(f.engine.table());
    let queues = ["blocked", "mixed"].map(|name| (key(name).to_key(), 1));
    assert_eq!(scan.longest_queues(f.engine.table(), 3), queues);
}

#[test]
fn counters_and_histograms() {
    let (mut f, [a, b]) = setup();
    let grant = f.hold(a, "k");
    f.queue(b, "k", None);
    f.acquire(b, "k", LEASE, wait(5), None);
    f.advance(10_000);
    f.renew("k", grant, LEASE);
    f.advance(5000);
    f.release("k", grant);
    f.advance(LEASE);
    f.hold(a, "other");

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
        failed_waits: [1, 0, 0],
        renewed: 1,
        released: 1,
        expired: 1,
        ..EngineStats::default()
    };
    assert_eq!(f.engine.stats(), expected);

    // One wait of 15 s, and holds of 15 s and 30 s.
    let waits = f.engine.wait_times();
    let holds = f.engine.hold_times();
    assert_eq!((waits.count(), waits.sum()), (1, 15.0));
    assert_eq!((holds.count(), holds.sum()), (2, 45.0));
}
