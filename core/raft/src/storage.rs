//! The files of a replica. The log and the snapshot are separate databases, so that writing a
//! snapshot does not block appends. Everything here blocks, and every write is fsynced.

use crate::types::{Entry, LogId, Snapshot, SnapshotData, Vote, decode, encode};
use bytes::Bytes;
use redb::{Database, ReadableTable, Table, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

const FORMAT_VERSION: u32 = 2;
const CACHE_BYTES: usize = 4 << 20;
/// Spreads the deletion of purged entries over later writes, so that none of them is slow.
const DELETIONS_PER_WRITE: usize = 32;

const FIELDS: TableDefinition<&str, &[u8]> = TableDefinition::new("fields");
/// Log entries or snapshot chunks, by index.
const ROWS: TableDefinition<u64, &[u8]> = TableDefinition::new("rows");

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Stored with the log, so a node that lost its votes cannot vote under the same ID.
#[derive(Serialize, Deserialize)]
struct Owner {
    version: u32,
    id: u64,
    address: String,
}

#[derive(Default)]
pub(crate) struct LogContents {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) entries: BTreeMap<u64, Entry>,
}

/// The state machine's part of the recovered state.
pub(crate) struct Recovered {
    /// The snapshot, and when this node wrote it.
    pub(crate) snapshot: Option<(Instant, Snapshot)>,
    /// When this node wrote each log entry.
    pub(crate) entry_times: BTreeMap<LogId, Instant>,
}

pub(crate) enum Write {
    Cluster(u64),
    Vote(Vote),
    Entry(Entry),
    /// Deletes the entries from this index on.
    Truncate(u64),
    Purge(LogId),
}

/// The open files of a replica, and the state recovered from them.
pub struct Storage {
    pub(crate) files: Arc<Files>,
    pub(crate) id: u64,
    pub(crate) cluster: Option<u64>,
    pub(crate) log: LogContents,
    pub(crate) machine: Recovered,
}

impl Storage {
    /// Opens the files in `directory`, or creates them with the random `new_id`. The caller must
    /// fsync the directory afterwards.
    ///
    /// # Errors
    /// The files are unreadable, corrupt, or belong to a node with another `address`.
    pub fn open(directory: &Path, address: &str, new_id: u64) -> io::Result<Self> {
        let open = |name| -> Result<Database> {
            let mut database = Database::builder()
                .set_cache_size(CACHE_BYTES)
                .create_with_file_format_v3(true)
                .create(directory.join(name))?;
            database.check_integrity()?;
            Ok(database)
        };
        let open = |name| open(name).map_err(|error| io::Error::other(format!("{name}: {error}")));
        let files = Files {
            log: open("log")?,
            snapshot: open("snapshot")?,
        };
        Self::recover(Arc::new(files), address, new_id)
    }

    pub(crate) fn recover(files: Arc<Files>, address: &str, new_id: u64) -> io::Result<Self> {
        let snapshot = files.read_snapshot()?;
        transact(&files.log, |tables| {
            let owner = match tables.get("owner")? {
                Some(owner) => owner,
                None if snapshot.is_some() => return Err("the log is missing".into()),
                None => Owner {
                    version: FORMAT_VERSION,
                    id: new_id,
                    address: address.to_owned(),
                },
            };
            if owner.version != FORMAT_VERSION {
                return Err(format!("unsupported format version {}", owner.version).into());
            }
            if owner.address != address {
                return Err(format!("belongs to node {}, not {address}", owner.address).into());
            }
            tables.set("owner", &owner)?;
            let purged: Option<LogId> = tables.get("purged")?;
            if purged
                > snapshot
                    .as_ref()
                    .and_then(|(_, snapshot)| snapshot.meta.last_log_id)
            {
                return Err("the snapshot is missing or older than the log".into());
            }
            let (mut entries, mut entry_times) = (BTreeMap::new(), BTreeMap::new());
            for row in tables.rows.range(purged.map_or(0, |id| id.index + 1)..)? {
                let (entry, written): (Entry, _) = decode(row?.1.value())?;
                entry_times.insert(entry.log_id, to_instant(written));
                entries.insert(entry.log_id.index, entry);
            }
            Ok(Self {
                files: files.clone(),
                id: owner.id,
                cluster: tables.get("cluster")?,
                log: LogContents {
                    vote: tables.get("vote")?,
                    purged,
                    entries,
                },
                machine: Recovered {
                    snapshot,
                    entry_times,
                },
            })
        })
    }
}

pub(crate) struct Files {
    pub(crate) log: Database,
    pub(crate) snapshot: Database,
}

impl Files {
    pub(crate) fn write_log(&self, writes: &[Write]) -> io::Result<()> {
        transact(&self.log, |tables| {
            for write in writes {
                match write {
                    Write::Cluster(id) => tables.set("cluster", id)?,
                    Write::Vote(vote) => tables.set("vote", vote)?,
                    Write::Purge(id) => tables.set("purged", id)?,
                    Write::Truncate(index) => tables.truncate(*index)?,
                    Write::Entry(entry) => {
                        let row = encode(&(entry, wall_clock()));
                        tables.rows.insert(entry.log_id.index, &*row)?;
                    }
                }
            }
            if let Some(purged) = tables.get::<LogId>("purged")? {
                for _ in 0..DELETIONS_PER_WRITE + writes.len() {
                    if tables.rows.range(..=purged.index)?.next().is_none() {
                        break;
                    }
                    tables.rows.pop_first()?;
                }
            }
            Ok(())
        })
    }

    pub(crate) fn write_snapshot(&self, Snapshot { meta, snapshot }: &Snapshot) -> io::Result<()> {
        transact(&self.snapshot, |tables| {
            tables.truncate(0)?;
            for (index, chunk) in (0..).zip(&snapshot.chunks) {
                tables.rows.insert(index, &chunk[..])?;
            }
            tables.set("meta", &(meta, snapshot.epoch, wall_clock()))
        })
    }

    fn read_snapshot(&self) -> io::Result<Option<(Instant, Snapshot)>> {
        transact(&self.snapshot, |tables| {
            let Some((meta, epoch, written)) = tables.get("meta")? else {
                return Ok(None);
            };
            let mut chunks = Vec::new();
            for row in tables.rows.iter()? {
                chunks.push(Bytes::copy_from_slice(row?.1.value()));
            }
            let snapshot = SnapshotData { epoch, chunks };
            Ok(Some((to_instant(written), Snapshot { meta, snapshot })))
        })
    }
}

/// Returns the time since the Unix epoch, or `None` if the clock is earlier.
fn wall_clock() -> Option<Duration> {
    SystemTime::UNIX_EPOCH.elapsed().ok()
}

/// Converts an earlier reading of [`wall_clock`]. Returns the present if its age is unknown.
fn to_instant(reading: Option<Duration>) -> Instant {
    let now = Instant::now();
    let past = || now.checked_sub(wall_clock()?.checked_sub(reading?)?);
    past().unwrap_or(now)
}

struct Tables<'a> {
    fields: Table<'a, &'static str, &'static [u8]>,
    rows: Table<'a, u64, &'static [u8]>,
}

impl Tables<'_> {
    fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let field = self.fields.get(name)?;
        Ok(field.map(|field| decode(field.value())).transpose()?)
    }

    fn set(&mut self, name: &str, value: &impl Serialize) -> Result<()> {
        self.fields.insert(name, &*encode(value))?;
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> Result<()> {
        while self.rows.range(from..)?.next().is_some() {
            self.rows.pop_last()?;
        }
        Ok(())
    }
}

fn transact<T>(
    database: &Database,
    body: impl FnOnce(&mut Tables<'_>) -> Result<T>,
) -> io::Result<T> {
    let run = || -> Result<T> {
        let transaction = database.begin_write()?;
        let result = body(&mut Tables {
            fields: transaction.open_table(FIELDS)?,
            rows: transaction.open_table(ROWS)?,
        })?;
        transaction.commit()?;
        Ok(result)
    };
    run().map_err(io::Error::other)
}
