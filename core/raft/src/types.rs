//! The types with which openraft is instantiated. [`LogCommand`], [`RaftMember`] and
//! [`ClusterIdentity`] are part of the disk and peer formats.

use crate::runtime::Runtime;
use bytes::Bytes;
use fairlock_engine::decode::Malformed;
use openraft::EntryPayload;
use openraft::type_config::alias;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

openraft::declare_raft_types!(
    /// The response to a command is whether it took effect.
    pub(crate) Types: D = LogCommand, R = bool, Node = RaftMember, AsyncRuntime = Runtime
);

pub(crate) type Entry = alias::EntryOf<Types>;
pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Vote = alias::VoteOf<Types>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = alias::SnapshotOf<Types, SnapshotData>;

/// The application's part of a log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum LogCommand {
    /// Begins an epoch.
    Begin,
    /// Takes effect only if `epoch` is the index of the last `Begin`.
    Append { epoch: u64, data: Bytes },
}

impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin => f.write_str("begin epoch"),
            Self::Append { epoch, data } => write!(f, "{} bytes in epoch {epoch}", data.len()),
        }
    }
}

/// What the membership stores about each member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RaftMember {
    /// The address for peers.
    pub(crate) address: String,
    /// The address for clients at the time of joining.
    pub(crate) advertise: String,
    /// A lower rank is a higher priority.
    pub(crate) rank: u64,
}

/// Identifies a cluster among peers. Clients see only `id`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterIdentity {
    pub(crate) id: u64,
    /// Starts at 0. A recovery keeps `id`, and chooses a higher generation.
    pub(crate) generation: u64,
}

impl ClusterIdentity {
    pub(crate) fn new(id: u64) -> Self {
        Self { id, generation: 0 }
    }

    /// Returns whether `fairlock recover` has created this cluster.
    pub(crate) fn is_recovered(self) -> bool {
        self.generation > 0
    }

    /// Returns whether this cluster is a later recovery of `other`, which is then obsolete.
    pub(crate) fn replaces(self, other: Self) -> bool {
        self.id == other.id && self.generation > other.generation
    }
}

/// The contents of a snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnapshotData {
    /// The index of the last `Begin` entry that the snapshot covers.
    pub(crate) epoch: u64,
    /// The application's state, as [`Host::compact`](crate::Host::compact) encoded it.
    pub(crate) chunks: Vec<Bytes>,
}

/// Returns the approximate memory that an entry takes.
pub(crate) fn entry_size(entry: &Entry) -> usize {
    /// An entry's memory apart from its data: its slots in the B-trees of the log and the state
    /// machine, whose nodes are half full, and the headers of its allocations.
    const OVERHEAD: usize = 512;

    match &entry.payload {
        EntryPayload::Normal(LogCommand::Append { data, .. }) => OVERHEAD + data.len(),
        _ => OVERHEAD,
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("Raft types are serializable")
}

/// Decodes a postcard value. Trailing bytes are ignored, so that a later release can append fields
/// to a message.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, Malformed::from(error)))
}

/// Like [`decode`], for a message that may end with a [`ProbeReport`](crate::health::ProbeReport).
/// The last fields are missing if an earlier build has sent it, and then read as zero.
pub(crate) fn decode_extensible<T: DeserializeOwned>(mut bytes: Vec<u8>) -> io::Result<T> {
    bytes.extend([0; crate::health::ADDED_REPORT_FIELDS]);
    decode(&bytes)
}

/// Locks `mutex`, even if it is poisoned.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
