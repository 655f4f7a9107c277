//! The stored records and data directories of priority mode.
//!
//! The values are arbitrary, but are part of the samples in `tests/golden`. Fields have different
//! values, so that a change of their order shows.

use super::*;
use crate::acl::{Credential, User};
use crate::golden::{self, Samples, Tree};
use crate::journal::format::{JournalFrame, encode_header, encode_term};
use crate::locks::SnapshotCursor;
use crate::record::{
    self, EndReason, Grant, Owner, QueuedRequest, Record, RequestId, StaleRelease, WaiterId,
};
use crate::secret::Secret;
use fairlock_protocol::{ClientId, Mode, NameRef, Permits, Tag, Value};
use std::sync::Arc;

const NODE: &str = "127.0.0.1:7421";
const TERM: u32 = 7;
const WALL: u32 = 900;
/// The index at which the stored snapshot was taken. One entry follows it.
const SNAPSHOT_INDEX: u64 = 40;
/// The number of the stored snapshot and of its segment.
const FILE_NUMBER: u64 = 2;
/// An extra file in the stored directory. It has the table that recovery must produce, as records.
const EXPECTED: &str = "expected-table";

fn key(text: &str) -> Key {
    Key::new(text.as_bytes()).unwrap()
}

/// Returns a token of [`TERM`], which takes the upper 32 bits.
fn token(counter: u64) -> Token {
    Token::new(u64::from(TERM) << 32 | counter).unwrap()
}

/// The IDs are derived from the user's name, which is part of the format.
fn owner() -> Arc<Owner> {
    let password = Credential::Password(Secret::new("secret"));
    let user = User::new("billing".to_owned(), vec![password], &[], None);
    let client = user.scope(ClientId([1; 16]));
    let login = (user.id(), user.name());
    let name = NameRef::parse(b"worker%201").unwrap();
    Arc::new(Owner::new(Some(client), Some(login), name, "10.0.0.1:2").with_serial(3))
}

fn grant(name: &str, counter: u64, mode: Mode) -> Record {
    Record::Granted(Grant {
        key: key(name),
        token: token(counter),
        owner: owner(),
        tag: Some(Tag::first(counter)),
        lease: Millis(30_000),
        remaining: Millis(20_000),
        age: Millis(10_000),
        min_hold: Millis(5000),
        retained: None,
        outranked: false,
        mode,
        value: Value::new(b"a value").ok(),
        campaign: mode == Mode::Exclusive,
    })
}

fn waiter(name: &str, id: u64) -> Record {
    Record::Enqueued(QueuedRequest {
        key: key(name),
        id: WaiterId(id),
        owner: owner(),
        tag: Some(Tag::first(100 + id)),
        lease: Millis(40_000),
        remaining: Some(Millis(9000)),
        age: Millis(1000),
        min_hold: Millis(2000),
        mode: Mode::Exclusive,
        value: None,
        campaign: true,
    })
}

fn modes() -> [Mode; 3] {
    let permit = Mode::Permit(Permits::new(2, 5).unwrap());
    [Mode::Exclusive, Mode::Shared, permit]
}

/// A valid history with every type of record.
struct History {
    snapshot: Vec<Record>,
    /// The records that follow the snapshot.
    changes: Vec<Record>,
}

#[rustfmt::skip]
fn history() -> History {
    let [exclusive, shared, permit] = modes();
    let client = ClientId([2; 16]);
    let user = owner().user;
    let request = |number| RequestId { client, number };
    let release = StaleRelease::new(key("gone").as_ref(), user, true).sent_by(None);

    let snapshot = vec![
        Record::Seeded { seed: 0x5EED },
        Record::TermStarted { term: TERM },
        grant("job", 1, exclusive),
        grant("doc", 2, shared),
        grant("doc", 3, shared),
        grant("gpu 0", 4, permit),
        waiter("job", 1),
        waiter("job", 2),
        waiter("job", 3),
        Record::DedupInserted { request: request(8), user, attempt: 2, age: Millis(300) },
        Record::DedupInserted { request: request(9), user: None, attempt: 1, age: Millis(400) },
        Record::LeasesRestarted { age: Millis(700) },
        Record::TokensReleased { first: token(10), last: token(12) },
        Record::ReleaseRemembered { token: token(20), release },
        Record::ReleaseRemembered { token: token(21), release },
    ];

    let job = key("job");
    let lease = Millis(50_000);
    let changes = vec![
        Record::LeasesRestarted { age: Millis(0) },
        Record::Released { key: job.clone(), token: token(1) },
        Record::WaiterGranted { key: job.clone(), waiter: WaiterId(1), token: token(30) },
        Record::Renewed { key: job.clone(), token: token(30), lease, remaining: Millis(45_000) },
        Record::GrantRetried { key: job.clone(), token: token(30), owner: owner(), attempt: 4 },
        Record::Dequeued { key: job.clone(), waiter: WaiterId(2) },
        Record::WaiterRetried { key: job.clone(), waiter: WaiterId(3), owner: owner(), attempt: 5, lease },
        Record::Expired { key: key("doc"), token: token(2) },
        Record::Retained { key: key("gpu 0"), token: token(4), reason: EndReason::Released },
        Record::DedupRemoved { request: request(9) },
        Record::ReleaseForgotten { token: token(21), release },
        Record::Elapsed { micros: 600 },
        Record::Outranked { key: key("doc"), token: token(3) },
    ];

    History { snapshot, changes }
}

fn encode(records: &[Record]) -> Vec<u8> {
    let mut payload = Vec::new();
    for record in records {
        record.encode(&mut payload);
    }
    payload
}

fn position(index: u64) -> Position {
    Position {
        term: TERM,
        node: 1,
        index,
    }
}

/// Returns a data directory with a snapshot, a segment with one more entry, and a term file.
fn create_directory() -> Tree {
    let history = history();
    let mut engine = Engine::new(EngineConfig::default(), 1);
    engine
        .apply(START.time, &encode(&history.snapshot))
        .unwrap();

    let mut snapshot = encode_header(Some(NODE), position(SNAPSHOT_INDEX));
    // A segment has the same header as its snapshot.
    let mut segment = snapshot.clone();

    // With the smallest chunks, the shard of every key is part of the file.
    let mut cursor = SnapshotCursor::default();
    let index = SNAPSHOT_INDEX;
    let wall = WALL;
    while let Some(chunk) = cursor.next_chunk(engine.table(), START.time, 1) {
        JournalFrame::Chunk { index, wall }.encode(&chunk, &mut snapshot);
    }

    let entry = JournalFrame::Entry {
        position: position(SNAPSHOT_INDEX + 1),
        wall,
        synced: SNAPSHOT_INDEX - 1,
    };
    entry.encode(&encode(&history.changes), &mut segment);

    let mut tree = Tree::from([
        (FileId::Term.to_string(), encode_term(TERM + 1)),
        (
            format!("journal/{}", FileId::Snapshot(FILE_NUMBER)),
            snapshot,
        ),
        (format!("journal/{}", FileId::Segment(FILE_NUMBER)), segment),
    ]);
    tree.insert(EXPECTED.to_owned(), encode(&recover_directory(&tree)));
    tree
}

/// Recovers a directory of [`create_directory`], checks its term, position and counts, and returns
/// its table as records.
fn recover_directory(tree: &Tree) -> Vec<Record> {
    let files = tree.iter().filter(|(name, _)| *name != EXPECTED);
    let files = files.map(|(name, bytes)| match name.strip_prefix("journal/") {
        Some(name) => (FileId::parse(name).unwrap(), bytes.clone()),
        None => (FileId::Term, bytes.clone()),
    });

    let config = JournalConfig {
        node: Some(NODE.to_owned()),
        ..config(Durability::Write)
    };
    let recovered = recover(config, START, &files.collect()).unwrap();

    assert_eq!(recovered.term, Some(TERM + 1));
    assert_eq!(recovered.position, position(SNAPSHOT_INDEX + 1));

    // The history leaves one holder on each of its three keys, and the last waiter for `job`.
    assert_eq!(recovered.table.held(), 3);
    assert_eq!(recovered.table.waiting(), 1);
    recovered.table.check_invariants();
    recovered.table.to_records(START.time)
}

#[test]
fn data_directories_are_recovered() {
    for tree in golden::directories("priority-data", create_directory) {
        let expected = record::decode(&tree[EXPECTED]).map(Result::unwrap);
        assert_eq!(recover_directory(&tree), Vec::from_iter(expected));
    }
}

#[test]
fn records_are_unchanged() {
    let History { snapshot, changes } = history();
    let mut samples = Samples::default();
    let remaining = Millis(25_000);
    let pause = vec![Record::GrantsPaused { remaining }];
    samples.add_enum("Record", [snapshot, changes, pause].concat());
    samples.add_enum("Mode", modes());
    samples.add_enum("EndReason", [EndReason::Released, EndReason::Expired]);

    let header = JournalFrame::Header { base: position(2) };
    let entry = JournalFrame::Entry {
        position: position(2),
        wall: WALL,
        synced: 4,
    };
    let chunk = JournalFrame::Chunk {
        index: 3,
        wall: WALL,
    };
    samples.add_enum("Frame", [header, entry, chunk]);

    samples.check_with_additions("records.txt", &["grants-paused.txt"]);
}
