//! The file operations that the journal requests from the driver.

use std::collections::BTreeMap;
use std::fmt;

/// The width of the zero-padded number with which a journal file's name starts.
const NUMBER_DIGITS: usize = 10;

/// The contents of a data directory.
pub type FileContents = BTreeMap<FileId, Vec<u8>>;

/// A directory that contains files of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskDirectory {
    /// The data directory.
    Root,
    /// Its subdirectory `journal`.
    Journal,
}

/// Identifies a file. `Display` gives its name within its [`DiskDirectory`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FileId {
    /// The term file.
    Term,
    /// The next term file, until it is fsynced.
    TempTerm,
    /// A snapshot, until it is complete and fsynced.
    TempSnapshot(u64),
    /// A snapshot of the lock table.
    Snapshot(u64),
    /// A sequence of log entries.
    Segment(u64),
    /// A marker that invalidates all files up to this number.
    Discarded(u64),
}

impl FileId {
    /// Parses the name of a file in [`DiskDirectory::Journal`].
    pub fn parse(name: &str) -> Option<Self> {
        let number = name.get(..NUMBER_DIGITS)?.parse().ok()?;
        let kinds = [
            Self::TempSnapshot,
            Self::Snapshot,
            Self::Segment,
            Self::Discarded,
        ];

        // Comparing the whole name also rejects other spellings of the number.
        kinds
            .into_iter()
            .map(|kind| kind(number))
            .find(|file| file.to_string() == name)
    }

    /// Returns the directory that contains the file.
    pub fn directory(self) -> DiskDirectory {
        match self.number() {
            Some(_) => DiskDirectory::Journal,
            None => DiskDirectory::Root,
        }
    }

    /// Returns the number of a journal file. The term files have none.
    pub(super) fn number(self) -> Option<u64> {
        match self {
            Self::Term | Self::TempTerm => None,
            Self::TempSnapshot(number)
            | Self::Snapshot(number)
            | Self::Segment(number)
            | Self::Discarded(number) => Some(number),
        }
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Term => f.write_str("term"),
            Self::TempTerm => f.write_str("term.tmp"),
            Self::TempSnapshot(number) => write!(f, "{number:0NUMBER_DIGITS$}.snapshot.tmp"),
            Self::Snapshot(number) => write!(f, "{number:0NUMBER_DIGITS$}.snapshot"),
            Self::Segment(number) => write!(f, "{number:0NUMBER_DIGITS$}.log"),
            Self::Discarded(number) => write!(f, "{number:0NUMBER_DIGITS$}.discarded"),
        }
    }
}

/// A file system operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FileOperation {
    /// Creates a file, or truncates it if it exists.
    Create(FileId),
    /// Appends to an existing file.
    Append(FileId, Vec<u8>),
    /// Writes over the start of an existing file, within one sector, which needs no free space.
    Overwrite(FileId, Vec<u8>),
    /// Fsyncs a file's contents.
    Sync(FileId),
    /// Fsyncs a directory, so that its entries survive power loss.
    SyncDirectory(DiskDirectory),
    /// Renames the first file to the second, atomically.
    Rename(FileId, FileId),
    /// Removes a file if it exists.
    Remove(FileId),
    /// Stores [`Exposure::Restart`] durably, by emptying and fsyncing the file `running`.
    EmptyMarker,
}

/// Where a job runs. Queues must not block each other. Each has at most one job in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DiskQueue {
    /// Segment writes and discards. The driver completes these before it calls the node again.
    Inline,
    /// Writes of the term file.
    Term,
    /// Fsyncs of the open segment and of the older files that lead up to it, the pruning of
    /// snapshots at startup, and the marker of a failure.
    Sync,
    /// Snapshot writes and the removal of old files.
    Snapshot,
}

impl DiskQueue {
    /// The queues whose jobs run concurrently with the node.
    pub const BACKGROUND: [Self; 3] = [Self::Term, Self::Sync, Self::Snapshot];
}

/// A sequence of operations. The driver answers each job with one [`DiskCompletion`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskJob {
    /// Where to run the operations.
    pub queue: DiskQueue,
    /// The operations, to be executed in order until one fails.
    pub operations: Vec<FileOperation>,
}

/// The result of a [`DiskJob`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskCompletion {
    /// The job's queue.
    pub queue: DiskQueue,
    /// The error of the operation that failed, if any.
    pub result: Result<(), DiskError>,
}

/// Why a [`DiskJob`] has failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskError {
    /// The text for the log.
    pub message: String,
    /// Whether the disk or a quota is full, so that a write in place can still succeed.
    pub lacks_space: bool,
}

/// The mildest event after which a node would start without a grant that it has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exposure {
    /// Every grant is fsynced.
    None,
    /// Every grant is written.
    PowerLoss,
    /// Grants may be missing from the files.
    Restart,
}

/// Which grants a journal allows its node to confirm (Durability 6).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum JournalCondition {
    /// All grants.
    #[default]
    Working,
    /// Only short grants, which the pause after a restart protects.
    RejectsLongGrants,
    /// None.
    RejectsGrants,
}
