//! Snapshots of a changing table, and damaged input.

use crate::fixture::*;
use bytes::Bytes;
use fastrand::Rng;

const RUNS: u64 = 200;

/// Performs a random operation: a failover, a reconnect, a merge or a client's request.
fn mutate(node: &mut Fixture, clients: &mut [ConnectionId; 3], rng: &mut Rng) {
    // Keys with low numbers are more likely, so that some have queues.
    let index = rng.usize(..3);
    let name = &format!("k{}", rng.u8(..20).min(rng.u8(..20)));
    let from = clients[index];
    let client = index as u8 + 1;
    let tag = tag(rng.u64(..6), rng.u32(..4));
    let lease = rng.u64(1..5000);
    let row = node.engine.table().inspect(node.now, key(name));
    let holder = row.map(|row| row.token);

    match (rng.u8(..30), holder) {
        (0, _) => {
            node.engine.demote();
            let leases = if rng.bool() {
                Leases::Restart
            } else {
                Leases::Exact
            };
            node.promote(leases);
        }
        (1, _) => {
            node.disconnect(from, &[]);
            clients[index] = node.connect(client);
        }
        (2, _) => node.merge(&foreign(client, name, rng.u64(1..5))),
        (3..=5, _) => _ = node.cancel(from, name, tag),
        (6..=9, Some(token)) => _ = node.engine.release(node.now, CLOSED, key(name), token),
        (10..=12, Some(token)) => {
            let is_valid = node.row(name).state == GrantState::Held;
            let renewed = node.engine.renew(node.now, key(name), token, Millis(lease));
            assert_eq!(renewed, is_valid);
        }
        (13..=15, _) => _ = node.request(from, name, None),
        _ => _ = node.acquire(from, name, lease, wait(rng.u64(1..5000)), tag),
    }
}

/// A snapshot chunk or a log entry.
struct Item {
    is_chunk: bool,
    time: Time,
    index: u64,
    bytes: Bytes,
}

/// Takes a snapshot under load. Returns the chunks and the whole log, in order of creation.
fn history(rng: &mut Rng) -> (Fixture, Vec<Item>) {
    let (mut node, mut clients) = setup_with(|config| config.dedup_retention = Millis(1000));
    let mut cursor = SnapshotCursor::default();
    let mut items = Vec::new();
    // The snapshot starts at this log index.
    let start = rng.u64(..60);
    let mut index = 0;

    while !cursor.is_done() || rng.bool() {
        node.now = node.now.after(Millis(rng.u64(..100)));
        node.handle_timeout(100);
        for _ in 0..rng.u8(..8) {
            mutate(&mut node, &mut clients, rng);
        }

        if let Some(bytes) = node.engine.take_records() {
            index += 1;
            items.push(Item {
                is_chunk: false,
                time: node.now,
                index,
                bytes,
            });
        }

        if index >= start
            && let Some(bytes) = cursor.next_chunk(node.engine.table(), node.now, rng.usize(..200))
        {
            items.push(Item {
                is_chunk: true,
                time: node.now,
                index,
                bytes,
            });
        }
    }
    (node, items)
}

fn load(items: &[Item]) -> Result<LockTable, RecordError> {
    let mut loader = SnapshotLoader::default();
    for item in items {
        if item.is_chunk {
            loader.load_chunk(item.time, item.index, &item.bytes)?;
        } else {
            loader.apply(item.time, item.index, &item.bytes)?;
        }
    }
    loader.finish()
}

fn first_chunk(table: &LockTable) -> Bytes {
    SnapshotCursor::default()
        .next_chunk(table, Time(0), 1)
        .unwrap()
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn snapshot_and_log_reproduce_table() {
    for seed in fairlock_test_seeds::seeds(0..RUNS) {
        let (node, items) = history(&mut Rng::with_seed(seed));
        let table = load(&items).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        table.check_invariants();
        assert_eq!(table.to_records(node.now), node.contents(), "seed {seed}");
        assert_eq!(table.highest_token(), node.engine.table().highest_token());
    }
}

#[test]
fn chunks_end_within_a_key() {
    const WRITER: u64 = 500;
    const CHUNK_BYTES: usize = 500;
    // A chunk may exceed its target size by the record that crosses it.
    const SLACK_BYTES: usize = 200;

    // 500 readers hold the key, and another 500 wait behind a writer.
    let (mut node, [a]) = setup();
    for number in 0..=1000 {
        let mode = match number {
            WRITER => Mode::Exclusive,
            _ => Mode::Shared,
        };
        let options = GrantOptions {
            mode,
            ..Millis(LEASE).into()
        };
        node.submit(a, "k", options, Wait::Forever, tag(number, 0));
    }

    let mut cursor = SnapshotCursor::default();
    let mut loader = SnapshotLoader::default();
    let mut rng = Rng::with_seed(1);
    for index in 1.. {
        let records = node.engine.take_records().unwrap_or_default();
        loader.apply(node.now, index, &records).unwrap();
        let Some(chunk) = cursor.next_chunk(node.engine.table(), node.now, CHUNK_BYTES) else {
            break;
        };
        assert!(chunk.len() < CHUNK_BYTES + SLACK_BYTES, "{}", chunk.len());
        loader.load_chunk(node.now, index, &chunk).unwrap();

        // Waiters and holders with odd numbers leave, on both sides of the cursor. The writer is
        // cancelled partway through the snapshot, and the other waiters then become holders.
        let number = match index {
            20 => WRITER,
            _ => rng.u64(..500) * 2 + 1,
        };
        node.cancel(a, "k", tag(number, 0));
        node.completions();
        node.handle_timeout(100);
    }

    assert_eq!(node.row("k").waiters, 0);
    assert_eq!(
        loader.finish().unwrap().to_records(node.now),
        node.contents()
    );
}

/// A snapshot of an empty table has no hash seed, which then arrives with the first log entry.
#[test]
fn snapshot_can_precede_seed() {
    let (mut node, [a]) = setup();
    node.hold(a, "k");

    let mut loader = SnapshotLoader::default();
    let chunk = first_chunk(&LockTable::default());
    loader.load_chunk(node.now, 0, &chunk).unwrap();
    let records = node.engine.take_records().unwrap();
    loader.apply(node.now, 1, &records).unwrap();
    assert_eq!(
        loader.finish().unwrap().to_records(node.now),
        node.contents()
    );
}

#[test]
fn missing_parts_are_detected() {
    let (_, mut items) = history(&mut Rng::with_seed(1));
    let first = items.iter().position(|item| item.is_chunk).unwrap();
    let last = items.iter().rposition(|item| item.is_chunk).unwrap();
    assert!(last > first + 4, "the snapshot must have several parts");

    for position in first..=last {
        let missing = items.remove(position);
        assert_eq!(load(&items).err(), Some(RecordError::IncompleteSnapshot));
        items.insert(position, missing);
    }

    // The chunks alone are incomplete too, without the log entries between them.
    items.retain(|item| item.is_chunk);
    assert_eq!(load(&items).err(), Some(RecordError::IncompleteSnapshot));
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn damaged_input_never_panics() {
    let mut rng = Rng::with_seed(1);
    let mut accepted = 0;
    let mut rejected = 0;

    for _ in 0..RUNS {
        let (mut node, mut items) = history(&mut rng);
        let mut clients = [1, 2, 3].map(|client| node.connect(client));
        for _ in 0..10 {
            // Flip one bit in the later half of the history.
            let victim = rng.usize(items.len() / 2..items.len());
            let original = items[victim].bytes.clone();
            let mut damaged = original.to_vec();
            damaged[rng.usize(..original.len())] ^= 1 << rng.u8(..8);
            items[victim].bytes = damaged.into();

            if let Ok(table) = load(&items) {
                accepted += 1;
                node.engine.install(table);
                node.promote(Leases::Restart);
                mutate(&mut node, &mut clients, &mut rng);
                node.advance(LEASE);
            } else {
                rejected += 1;
            }
            items[victim].bytes = original;
        }
    }

    assert!(accepted > 0);
    assert!(rejected > 0);
}

/// Covers the encoding, the hash function and the sharding, which all nodes and disks must share.
#[test]
fn format_is_stable() {
    let (mut node, [a, b]) = setup();
    node.request_many(a, 20);
    node.request_many(b, 20);
    for number in 0..20 {
        node.cancel(a, "k0", tag(number, 1));
    }

    let chunk = SnapshotCursor::default().next_chunk(node.engine.table(), node.now, usize::MAX);
    assert_eq!(crc32fast::hash(&chunk.unwrap()), 1_342_870_006);
}
