//! Snapshots of a changing table, and damaged input.

use crate::fixture::*;
use bytes::Bytes;
use fastrand::Rng;
use std::ops::Range;

// The limits and weights of the random choices are not derived from anything. They are small, so
// that requests often meet on one key or tag, and so that much expires during a snapshot.
const RUNS: u64 = 200;
const CLIENTS: usize = 3;
const KEYS: u8 = 20;
const TAG_NUMBERS: u64 = 6;
const ATTEMPTS: u32 = 4;
const FOREIGN_COUNTERS: Range<u64> = 1..5;
/// The milliseconds of a lease or a wait.
const DURATIONS: Range<u64> = 1..5000;
const DEDUP_RETENTION: Millis = Millis(1000);
/// The work that the timers may do between two chunks.
const TIMER_BUDGET: usize = 100;

/// Performs a random operation: a failover, a reconnect, a merge or a client's request.
fn mutate(node: &mut Fixture, clients: &mut [ConnectionId; CLIENTS], rng: &mut Rng) {
    let index = rng.usize(..CLIENTS);
    let from = clients[index];
    let client = index as u8 + 1;

    // Keys with low numbers are more likely, so that some have queues.
    let name = &format!("k{}", rng.u8(..KEYS).min(rng.u8(..KEYS)));
    let tag = tag(rng.u64(..TAG_NUMBERS), rng.u32(..ATTEMPTS));
    let lease = rng.u64(DURATIONS);
    let row = node.engine.table().inspect(node.now, key(name));
    let holder = row.map(|row| row.token);

    // The width of each range is the operation's weight. Without a holder, a release or a renewal
    // becomes an acquire.
    let choice = rng.u8(..30);
    match (choice, holder) {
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
        (2, _) => node.merge(&foreign(client, name, rng.u64(FOREIGN_COUNTERS))),
        (3..=5, _) => {
            node.cancel(from, name, tag);
        }
        (6..=9, Some(token)) => {
            node.engine.release(node.now, CLOSED, key(name), token);
        }
        (10..=12, Some(token)) => {
            let is_valid = node.row(name).state == GrantState::Held;
            let renewed = node.engine.renew(node.now, key(name), token, Millis(lease));
            assert_eq!(renewed, is_valid);
        }
        (13..=15, _) => {
            node.request(from, name, None);
        }
        _ => {
            let limit = wait(rng.u64(DURATIONS));
            node.acquire(from, name, lease, limit, tag);
        }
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
    // The exclusive limits of the random choices.
    const START_INDEX: u64 = 60;
    const STEP_MILLIS: u64 = 100;
    const OPERATIONS_PER_STEP: u8 = 8;
    const CHUNK_BYTES: usize = 200;

    let (mut node, mut clients) = setup_with(|config| config.dedup_retention = DEDUP_RETENTION);
    let mut cursor = SnapshotCursor::default();
    let mut items = Vec::new();
    // The snapshot starts at this log index.
    let start = rng.u64(..START_INDEX);
    let mut index = 0;

    // The log goes on for a random number of steps after the last chunk.
    while !cursor.is_done() || rng.bool() {
        node.advance_without_timers(rng.u64(..STEP_MILLIS));
        node.handle_timeout(TIMER_BUDGET);
        for _ in 0..rng.u8(..OPERATIONS_PER_STEP) {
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

        if index < start {
            continue;
        }
        let target_bytes = rng.usize(..CHUNK_BYTES);
        if let Some(bytes) = cursor.next_chunk(node.engine.table(), node.now, target_bytes) {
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

/// A key with many requests is split between chunks, while those requests keep changing.
#[test]
fn chunks_end_within_a_key() {
    // The number of readers on each side of the writer. Their records fill many chunks.
    const READERS: u64 = 500;
    const WRITER_NUMBER: u64 = READERS;
    // A log index that falls within the snapshot.
    const WRITER_LEAVES_AT: u64 = 20;
    const CHUNK_BYTES: usize = 500;
    // A chunk may exceed its target size by the record that crosses it.
    const SLACK_BYTES: usize = 200;

    // The first readers hold the key, and the others wait behind a writer.
    let (mut node, [a]) = setup();
    for number in 0..=2 * READERS {
        let mode = match number {
            WRITER_NUMBER => Mode::Exclusive,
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
            WRITER_LEAVES_AT => WRITER_NUMBER,
            _ => rng.u64(..READERS) * 2 + 1,
        };
        node.cancel(a, "k", tag(number, 0));
        // Take the replies, because a full batch of them holds back further grants.
        node.completions();
        node.handle_timeout(TIMER_BUDGET);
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

    // The snapshot is taken at log index 0, and is followed by the entry at index 1.
    let empty = LockTable::default();
    let target_bytes = 1;
    let chunk = SnapshotCursor::default().next_chunk(&empty, Time(0), target_bytes);
    let mut loader = SnapshotLoader::default();
    loader.load_chunk(node.now, 0, &chunk.unwrap()).unwrap();
    let records = node.engine.take_records().unwrap();
    loader.apply(node.now, 1, &records).unwrap();

    let table = loader.finish().unwrap();
    assert_eq!(table.to_records(node.now), node.contents());
}

#[test]
fn missing_parts_are_detected() {
    // Enough that the test removes parts from the middle, and not only the two ends.
    const MIN_PARTS: usize = 6;
    let (_, mut items) = history(&mut Rng::with_seed(1));
    let first = items.iter().position(|item| item.is_chunk).unwrap();
    let last = items.iter().rposition(|item| item.is_chunk).unwrap();
    let parts = last - first + 1;
    assert!(parts >= MIN_PARTS, "the snapshot has only {parts} parts");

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
    const FLIPS_PER_RUN: usize = 10;
    let mut rng = Rng::with_seed(1);
    let mut accepted = 0;
    let mut rejected = 0;

    for _ in 0..RUNS {
        let (mut node, mut items) = history(&mut rng);
        let mut clients = [1, 2, 3].map(|client| node.connect(client));
        for _ in 0..FLIPS_PER_RUN {
            // Flip one bit in the later half of the history.
            let victim = rng.usize(items.len() / 2..items.len());
            let original = items[victim].bytes.clone();
            let mut damaged = original.to_vec();
            let bit = rng.u8(..8);
            let byte = rng.usize(..original.len());
            damaged[byte] ^= 1 << bit;
            items[victim].bytes = damaged.into();

            // Some damage leaves valid records. The engine must then be able to serve that table.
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
    // The checksum was recorded from a run with this many holders, waiters and cancels.
    const COUNT: usize = 20;
    const CHECKSUM: u32 = 1_342_870_006;

    let (mut node, [a, b]) = setup();
    node.request_many(a, COUNT);
    node.request_many(b, COUNT);
    for number in 0..COUNT as u64 {
        node.cancel(a, "k0", tag(number, 1));
    }

    let chunk = SnapshotCursor::default().next_chunk(node.engine.table(), node.now, usize::MAX);
    assert_eq!(crc32fast::hash(&chunk.unwrap()), CHECKSUM);
}
