//! The records in a replica's [files](crate::files), and loading them at a start. All I/O blocks.
//!
//! The log and the snapshot are separate files, so that writing a snapshot does not block appends.

use crate::disk::{RaftDirectory, RaftDisk};
use crate::files::{Files, RaftLogWriter, SNAPSHOT, damaged};
use crate::runtime::wall_clock;
use crate::types::{ClusterIdentity, Entry, LogId, Snapshot, SnapshotData, Vote};
use crate::wire;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A record in the log file.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Write {
    /// The member that owns the log. Its ID is in the same file as its votes, so a node that loses
    /// its votes also loses its ID, and cannot vote twice as the same member.
    Owner {
        id: u64,
        address: String,
    },
    Cluster(ClusterIdentity),
    Vote(wire::WireVote),
    /// An entry, and the [`wall_clock`] when this node first wrote it.
    Entry(wire::WireEntry, Option<Duration>),
    /// Deletes the entries from this index on.
    Truncate(u64),
    /// Deletes the entries up to this one.
    Purge(wire::WireLogId),
}

impl Write {
    pub(crate) fn entry(entry: Entry) -> Self {
        Self::Entry(entry.into(), wall_clock())
    }
}

/// A record in the snapshot file, which has none until the first snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotRecord {
    Chunk(Bytes),
    /// The last record, which describes the chunks before it.
    End {
        meta: wire::WireSnapshotMeta,
        epoch: u64,
        /// The [`wall_clock`] when this node wrote the snapshot.
        written: Option<Duration>,
    },
}

pub(crate) struct StoredEntry {
    pub(crate) entry: Entry,
    /// The [`wall_clock`] when this node first wrote the entry.
    written: Option<Duration>,
}

/// The state that the records in the log file add up to.
#[derive(Default)]
pub(crate) struct LogContents {
    /// The member ID of the node that owns the log.
    id: u64,
    pub(crate) address: String,
    pub(crate) cluster: Option<ClusterIdentity>,
    pub(crate) vote: Option<Vote>,
    /// The last entry that was deleted because a snapshot covers it.
    pub(crate) purged: Option<LogId>,
    /// The remaining entries, by index.
    pub(crate) entries: BTreeMap<u64, StoredEntry>,
}

impl LogContents {
    pub(crate) fn apply(&mut self, write: Write) {
        match write {
            Write::Owner { id, address } => {
                self.id = id;
                self.address = address;
            }
            Write::Cluster(cluster) => self.cluster = Some(cluster),
            Write::Vote(vote) => self.vote = Some(vote.into()),
            Write::Entry(entry, written) => {
                let entry = Entry::from(entry);
                self.entries
                    .insert(entry.log_id.index, StoredEntry { entry, written });
            }
            Write::Truncate(index) => {
                self.entries.split_off(&index);
            }
            Write::Purge(last) => {
                let last = LogId::from(last);
                self.entries = self.entries.split_off(&(last.index + 1));
                self.purged = Some(last);
            }
        }
    }

    /// Returns the records that rebuild these contents.
    pub(crate) fn to_writes(&self) -> Vec<Write> {
        let mut writes = vec![Write::Owner {
            id: self.id,
            address: self.address.clone(),
        }];
        writes.extend(self.cluster.map(Write::Cluster));
        writes.extend(self.vote.map(|vote| Write::Vote(vote.into())));
        writes.extend(self.purged.map(|last| Write::Purge(last.into())));

        for stored in self.entries.values() {
            writes.push(Write::Entry(stored.entry.clone().into(), stored.written));
        }
        writes
    }
}

/// The state machine's part of the state that is loaded at a start.
pub(crate) struct LoadedMachine {
    /// The snapshot, and when this node wrote it.
    pub(crate) snapshot: Option<(Instant, Snapshot)>,
    /// When this node wrote each log entry.
    pub(crate) entry_times: BTreeMap<LogId, Instant>,
}

impl LoadedMachine {
    /// Reads the snapshot that `log` continues.
    pub(crate) fn read(files: &Files, log: &LogContents) -> io::Result<Self> {
        let snapshot = read_snapshot(files)?;

        // Entries are purged only after a snapshot that covers them is durable. A gap therefore
        // means that the snapshot was replaced with an older copy.
        let covered = snapshot
            .as_ref()
            .and_then(|(_, snapshot)| snapshot.meta.last_log_id);
        if log.purged > covered {
            return Err(damaged(SNAPSHOT, "is older than the log"));
        }

        let entry_times = log
            .entries
            .values()
            .map(|stored| (stored.entry.log_id, to_instant(stored.written)))
            .collect();

        Ok(Self {
            snapshot,
            entry_times,
        })
    }
}

/// The open files of a replica, and the state that was loaded from them.
pub struct Storage {
    pub(crate) files: Arc<Files>,
    pub(crate) writer: RaftLogWriter,
    pub(crate) id: u64,
    pub(crate) cluster: Option<ClusterIdentity>,
    pub(crate) log: LogContents,
    pub(crate) machine: LoadedMachine,
}

impl Storage {
    /// Opens the files in `directory`, or creates them with the random `new_id`. `sync_directory`
    /// fsyncs a directory, which depends on the platform.
    ///
    /// # Errors
    /// A file is missing, damaged or cannot be read or written, and the message names it. Or the
    /// files belong to a node with another `address`, or to a recovery that was refused. Damaged
    /// files are left unchanged.
    pub fn open(
        directory: &Path,
        sync_directory: fn(&Path) -> io::Result<()>,
        address: &str,
        new_id: u64,
    ) -> io::Result<Self> {
        let disk = RaftDirectory::new(directory, sync_directory);
        Self::open_disk(Arc::new(disk), address, new_id)
    }

    /// Like [`Self::open`], but on any disk.
    pub(crate) fn open_disk(
        disk: Arc<dyn RaftDisk>,
        address: &str,
        new_id: u64,
    ) -> io::Result<Self> {
        let files = Arc::new(Files::new(disk));
        if let Some(reason) = files.read_refusal()? {
            return Err(io::Error::other(reason));
        }

        let owner = Write::Owner {
            id: new_id,
            address: address.to_owned(),
        };
        let mut log = LogContents::default();
        let next_frame = files.read_or_create_log(owner, |write| log.apply(write))?;

        // With a copy of another member's files, two nodes would vote under one ID. So refuse files
        // that were created for another address.
        if log.address != address {
            let text = format!(
                "belongs to node {}, not {address}; check `node` and `data_dir`, or see \
                 `fairlock recover --help` if all nodes have new addresses",
                log.address
            );
            return Err(io::Error::other(text));
        }

        let machine = LoadedMachine::read(&files, &log)?;

        // This rewrites the log, so it comes after all checks: damaged files must stay unchanged.
        let writer = RaftLogWriter::new(files.clone(), next_frame, &log.to_writes())?;

        Ok(Self {
            files,
            writer,
            id: log.id,
            cluster: log.cluster,
            log,
            machine,
        })
    }
}

/// Replaces the snapshot file atomically.
pub(crate) fn write_snapshot(
    files: &Files,
    Snapshot { meta, snapshot }: &Snapshot,
) -> io::Result<()> {
    let chunks = snapshot.chunks.iter().cloned().map(SnapshotRecord::Chunk);
    let end = SnapshotRecord::End {
        meta: meta.clone().into(),
        epoch: snapshot.epoch,
        written: wall_clock(),
    };

    let records: Vec<_> = chunks.chain([end]).collect();
    files.write_snapshot(&records)
}

/// Returns the snapshot, if there is one, and when this node wrote it.
fn read_snapshot(files: &Files) -> io::Result<Option<(Instant, Snapshot)>> {
    let mut chunks = Vec::new();
    let mut end = None;
    files.read_snapshot(|record| match record {
        SnapshotRecord::Chunk(chunk) => chunks.push(chunk),
        SnapshotRecord::End { .. } => end = Some(record),
    })?;

    let Some(SnapshotRecord::End {
        meta,
        epoch,
        written,
    }) = end
    else {
        return Ok(None);
    };

    let snapshot = Snapshot {
        meta: meta.into(),
        snapshot: SnapshotData { epoch, chunks },
    };
    Ok(Some((to_instant(written), snapshot)))
}

/// Converts an earlier reading of [`wall_clock`] to the monotonic clock. Returns the present if the
/// reading is missing, lies in the future, or is too old for an [`Instant`].
fn to_instant(reading: Option<Duration>) -> Instant {
    let now = Instant::now();
    let age = wall_clock().and_then(|current| current.checked_sub(reading?));
    age.and_then(|age| now.checked_sub(age)).unwrap_or(now)
}
