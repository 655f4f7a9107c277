//! The stored peer messages and data directories of Raft mode.
//!
//! The values in the samples are arbitrary, but must not change: `tests/golden` holds their
//! encodings.

#[path = "../../../../tests/golden/support.rs"]
mod support;

use super::disk::MemoryDisk;
use crate::health::{ADDED_REPORT_FIELDS, Probe, ProbeReport};
use crate::network::{Header, NodeIdentity, PeerMessage, RaftCall};
use crate::storage::{SnapshotRecord, Write, write_snapshot};
use crate::types::{
    ClusterIdentity, Entry, LogCommand, LogId, RaftMember, Snapshot, SnapshotData, SnapshotMeta,
    StoredMembership, Vote,
};
use crate::{Storage, wire};
use bytes::Bytes;
use fairlock_engine::locks::{Engine, EngineConfig, SnapshotCursor, SnapshotLoader};
use fairlock_engine::record::Record;
use fairlock_engine::time::Time;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::vote::leader_id_adv::LeaderId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use support::{Samples, Tree};

const NODE: &str = "127.0.0.1:7421";
const ADVERTISE: &str = "public:21";
/// The member ID of `NODE`. Its peers have the IDs 22 and 23.
const MEMBER_ID: u64 = 21;
/// The last entry that the snapshot covers.
const SNAPSHOT_INDEX: u64 = 9;
const SNAPSHOT_EPOCH: u64 = 2;
/// The last of the [`entries`].
const LAST_INDEX: u64 = 13;
/// The engine's term after the last entry. In the snapshot, it is one less.
const ENGINE_TERM: u32 = 8;
const NOW: Time = Time(1 << 40);
const WRITTEN: Option<Duration> = Some(Duration::new(1_700_000_000, 5));
const CLUSTER: ClusterIdentity = ClusterIdentity {
    id: 77,
    generation: 6,
};

fn log_id(index: u64) -> LogId {
    let leader = LeaderId {
        term: 3,
        node_id: MEMBER_ID,
    };
    LogId::new(leader, index)
}

fn vote() -> Vote {
    Vote::new_committed(4, 22)
}

/// A joint configuration, and a learner.
fn members() -> openraft::Membership<u64, RaftMember> {
    let member = |id: u64| RaftMember {
        address: format!("127.0.0.1:74{id}"),
        advertise: format!("public:{id}"),
        rank: id - 20,
    };
    let voters = vec![BTreeSet::from([21]), BTreeSet::from([21, 22])];
    let members = BTreeMap::from([21, 22, 23].map(|id| (id, member(id))));
    openraft::Membership::new(voters, members).unwrap()
}

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(SNAPSHOT_INDEX)),
        last_membership: StoredMembership::new(Some(log_id(1)), members()),
    }
}

fn payload(records: &[Record]) -> Bytes {
    let mut payload = Vec::new();
    for record in records {
        record.encode(&mut payload);
    }
    payload.into()
}

fn commands() -> [LogCommand; 2] {
    let records = [
        Record::Elapsed { micros: 5 },
        Record::TermStarted { term: ENGINE_TERM },
    ];
    let append = LogCommand::Append {
        epoch: 12,
        data: payload(&records),
    };
    [LogCommand::Begin, append]
}

/// The entries after the snapshot, with every type of payload.
fn entries() -> Vec<Entry> {
    // A new type of payload needs an entry here.
    assert_eq!(support::variant_count::<wire::WirePayload>(), 3);

    let payloads = [EntryPayload::Blank, EntryPayload::Membership(members())]
        .into_iter()
        .chain(commands().map(EntryPayload::Normal));
    let entry = |(log_id, payload)| Entry { log_id, payload };
    (SNAPSHOT_INDEX + 1..)
        .map(log_id)
        .zip(payloads)
        .map(entry)
        .collect()
}

/// A log with every type of record. It leaves exactly the [`entries`].
fn writes() -> Vec<Write> {
    let mut writes = vec![
        Write::Owner {
            id: MEMBER_ID,
            address: NODE.to_owned(),
        },
        Write::Cluster(CLUSTER),
        Write::Vote(vote().into()),
        Write::Purge(log_id(SNAPSHOT_INDEX).into()),
    ];

    // One more entry is written, and then truncated.
    let truncated = Entry {
        log_id: log_id(LAST_INDEX + 1),
        payload: EntryPayload::Blank,
    };
    let entries = entries().into_iter().chain([truncated]);
    writes.extend(entries.map(|entry| Write::Entry(entry.into(), WRITTEN)));
    writes.push(Write::Truncate(LAST_INDEX + 1));
    writes
}

fn report() -> ProbeReport {
    ProbeReport {
        id: MEMBER_ID,
        advertise: ADVERTISE.to_owned(),
        connected: true,
        ineligible: false,
        impaired: false,
        excludes_receiver: Some((3, 11)),
        applied: true,
        cluster: Some(CLUSTER),
        cannot_dial_receiver: false,
        port_fault: None,
        application: Default::default(),
    }
}

/// Creates the files of a node that has a log and a snapshot.
fn create_directory() -> Tree {
    let disk = Arc::<MemoryDisk>::default();
    let mut storage = Storage::open_disk(disk.clone(), NODE, MEMBER_ID).unwrap();
    storage.writer.append(&writes()).unwrap();

    let seed = 1;
    let mut engine = Engine::new(EngineConfig::default(), seed);
    let records = [
        Record::Seeded { seed: 0x5EED },
        Record::Elapsed { micros: 0 },
        Record::TermStarted {
            term: ENGINE_TERM - 1,
        },
    ];
    engine.apply(NOW, &payload(&records)).unwrap();

    // Make the chunks as small as possible.
    let target_bytes = 1;
    let mut cursor = SnapshotCursor::default();
    let mut chunks = Vec::new();
    while let Some(chunk) = cursor.next_chunk(engine.table(), NOW, target_bytes) {
        chunks.push(chunk);
    }

    let snapshot = Snapshot {
        meta: meta(),
        snapshot: SnapshotData {
            epoch: SNAPSHOT_EPOCH,
            chunks,
        },
    };
    write_snapshot(&storage.files, &snapshot).unwrap();
    disk.files()
}

#[test]
fn data_directories_are_recovered() {
    for tree in support::directories("raft-data/raft", create_directory) {
        // Only a new directory would get this ID.
        let unused_id = 1;
        let storage = Storage::open_disk(MemoryDisk::with_files(tree), NODE, unused_id).unwrap();
        assert_eq!(storage.id, MEMBER_ID);
        assert_eq!(storage.cluster, Some(CLUSTER));

        let (_, stored) = storage.machine.snapshot.unwrap();
        assert_eq!(stored.meta, meta());
        assert_eq!(stored.snapshot.epoch, SNAPSHOT_EPOCH);

        let log = storage.log;
        assert_eq!(log.vote, Some(vote()));
        assert_eq!(log.purged, Some(log_id(SNAPSHOT_INDEX)));
        let recovered = Vec::from_iter(log.entries.into_values().map(|stored| stored.entry));
        assert_eq!(format!("{recovered:?}"), format!("{:?}", entries()));

        // The engine can load the snapshot, and apply the last entry to it. The loader only
        // requires that their indexes be consecutive.
        let index = 0;
        let mut loader = SnapshotLoader::default();
        for chunk in &stored.snapshot.chunks {
            loader.load_chunk(NOW, index, chunk).unwrap();
        }

        let last = recovered.last().unwrap();
        let EntryPayload::Normal(LogCommand::Append { data, .. }) = &last.payload else {
            panic!("not a batch");
        };
        loader.apply(NOW, index + 1, data).unwrap();
        assert_eq!(loader.finish().unwrap().term(), ENGINE_TERM);
    }
}

#[test]
fn messages_and_records_are_unchanged() {
    let mut samples = Samples::default();
    add_records(&mut samples);
    add_requests(&mut samples);
    add_responses(&mut samples);

    // The stored report and probe, which is variant 2 of the messages, lack the added fields.
    samples.strip_added_fields("Report ", ADDED_REPORT_FIELDS);
    samples.strip_added_fields(r"Message \x02", ADDED_REPORT_FIELDS);
    samples.check("raft-messages.txt");
}

/// Adds the records of the log and of the snapshot.
fn add_records(samples: &mut Samples) {
    samples.add_enum("Command", commands());
    samples.add_enum("Write", writes());
    samples.add_enum(
        "SnapshotRecord",
        [
            SnapshotRecord::Chunk(Bytes::from("chunk")),
            SnapshotRecord::End {
                meta: meta().into(),
                epoch: SNAPSHOT_EPOCH,
                written: WRITTEN,
            },
        ],
    );
}

fn add_requests(samples: &mut Samples) {
    let vote = vote();
    let last = Some(log_id(LAST_INDEX));

    let append = AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id(SNAPSHOT_INDEX)),
        leader_commit: last,
        entries: entries(),
    };
    let request = |is_transfer: bool| VoteRequest {
        vote,
        last_log_id: last,
        leadership_transfer_from: is_transfer.then_some(vote),
    };
    samples.add_enum(
        "Call",
        [
            RaftCall::Append(append.into()),
            RaftCall::PreVote(request(false).into()),
            RaftCall::Vote(request(true).into()),
            RaftCall::Transfer(TransferLeaderRequest::new(vote, 23, last).into()),
            RaftCall::SnapshotChunk {
                index: 1,
                data: Bytes::from("chunk"),
            },
            RaftCall::SnapshotEnd {
                vote: vote.into(),
                meta: meta().into(),
                epoch: SNAPSHOT_EPOCH,
                count: 5,
            },
        ],
    );

    let header = Header {
        cluster: CLUSTER,
        from: MEMBER_ID,
        to: 22,
        advertise: ADVERTISE.to_owned(),
    };
    samples.add_enum(
        "Message",
        [
            PeerMessage::Identify,
            PeerMessage::Call(header, Box::new(RaftCall::Vote(request(false).into()))),
            PeerMessage::Probe(Probe {
                padding: vec![0; 3],
                report: report(),
            }),
        ],
    );
}

fn add_responses(samples: &mut Samples) {
    use wire::{AppendResponse, TransferError};

    let vote = vote();
    let last = Some(log_id(LAST_INDEX));

    samples.add("Report", report());
    samples.add(
        "Identity",
        NodeIdentity {
            id: MEMBER_ID,
            cluster: Some(CLUSTER),
            address: NODE.to_owned(),
            advertise: ADVERTISE.to_owned(),
            peers: vec![NODE.to_owned(), "b:2".to_owned()],
            unavailable: true,
        },
    );

    samples.add_enum(
        "AppendResponse",
        [
            AppendResponse::Success,
            AppendResponse::Conflict,
            AppendResponse::HigherVote(vote.into()),
        ],
    );
    let response = VoteResponse {
        vote,
        last_log_id: last,
        vote_granted: true,
    };
    samples.add("VoteResponse", wire::VoteResponse::from(response));
    samples.add_enum(
        "TransferError",
        [
            TransferError::VoteChanged {
                expected: vote.into(),
                actual: Vote::new(5, 23).into(),
            },
            TransferError::LogNotFlushed {
                expected: last.map(wire::WireLogId::from),
                actual: None,
            },
        ],
    );
}
