//! A simulated data directory for crash tests.

use super::format::SECTOR_BYTES;
use super::io::{
    DiskCompletion, DiskDirectory, DiskError, DiskJob, DiskQueue, FileContents, FileId,
    FileOperation,
};
use fastrand::Rng;
use std::collections::{BTreeMap, VecDeque};

/// A failure that lasts until it is cleared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Appends write half of their data, then fail.
    Full,
    /// Every operation fails.
    ReadOnly,
    /// Fsyncs fail.
    SyncFails,
}

/// The contents of a file, of which the first `synced_len` bytes survive power loss.
#[derive(Clone, Default, Debug)]
struct Inode {
    data: Vec<u8>,
    synced_len: usize,
    /// The offsets at which unsynced writes ended.
    write_ends: Vec<usize>,
    /// The contents before an unsynced overwrite. Power loss keeps or loses that write as a whole.
    overwritten: Option<Vec<u8>>,
}

impl Inode {
    fn sync(&mut self) {
        self.synced_len = self.data.len();
        self.write_ends.clear();
        self.overwritten = None;
    }

    /// Loses all unsynced data, the end of it, one sector of it, or nothing.
    fn lose_unsynced_data(&mut self, rng: &mut Rng) {
        if let Some(previous) = self.overwritten.take() {
            if rng.bool() {
                self.data = previous;
            }
            self.sync();
            return;
        }

        let unsynced = self.synced_len..self.data.len();
        match rng.u8(..4) {
            0 => self.data.truncate(unsynced.start),
            1 => self.data.truncate(rng.usize(unsynced.start..=unsynced.end)),
            2 if !unsynced.is_empty() => {
                // One sector keeps the contents that it had before one of the writes, so it is zero
                // from the start of that write.
                let offset = rng.usize(unsynced.clone());
                let sector = offset - offset % SECTOR_BYTES;
                let write_start = self.write_ends.iter().rfind(|end| **end <= offset);
                let start = sector.max(*write_start.unwrap_or(&unsynced.start));
                self.data[start..unsynced.end.min(sector + SECTOR_BYTES)].fill(0);
            }
            _ => {}
        }

        self.sync();
    }
}

/// Maps names to inode numbers.
type Names = BTreeMap<FileId, u64>;

/// An atomic change to a directory.
#[derive(Clone, Copy, Debug)]
enum DirectoryChange {
    Link {
        name: FileId,
        inode: u64,
    },
    Rename {
        from: FileId,
        to: FileId,
        inode: u64,
    },
    Unlink {
        name: FileId,
    },
}

impl DirectoryChange {
    fn apply(self, names: &mut Names) {
        match self {
            Self::Link { name, inode } => {
                names.insert(name, inode);
            }
            Self::Rename { from, to, inode } => {
                names.remove(&from);
                names.insert(to, inode);
            }
            Self::Unlink { name } => {
                names.remove(&name);
            }
        }
    }

    fn directory(self) -> DiskDirectory {
        match self {
            Self::Link { name, .. } | Self::Unlink { name } => name.directory(),
            Self::Rename { to, .. } => to.directory(),
        }
    }

    /// Returns the inode to which the change gives a name.
    fn named_inode(self) -> Option<u64> {
        match self {
            Self::Link { inode, .. } | Self::Rename { inode, .. } => Some(inode),
            Self::Unlink { .. } => None,
        }
    }
}

/// Executes jobs in memory, and tracks which data and directory entries have been fsynced.
///
/// A background job only advances in [`step`](Self::step), so the caller controls how the queues
/// interleave and can stall any of them.
#[derive(Clone, Default, Debug)]
pub struct MemoryDisk {
    inodes: BTreeMap<u64, Inode>,
    last_inode: u64,
    /// The directory entries that a process sees.
    names: Names,
    /// The directory entries that are certain to survive power loss.
    synced_names: Names,
    /// The changes from `synced_names` to `names`. Power loss can keep or lose each of them.
    unsynced_changes: Vec<DirectoryChange>,
    /// The remaining operations of each queue's job.
    jobs: BTreeMap<DiskQueue, VecDeque<FileOperation>>,
    fault: Option<Fault>,
}

impl MemoryDisk {
    /// Returns the files as a starting process would read them.
    pub fn files(&self) -> FileContents {
        self.names
            .iter()
            .map(|(name, inode)| (*name, self.inodes[inode].data.clone()))
            .collect()
    }

    /// Injects or clears a fault.
    pub fn set_fault(&mut self, fault: Option<Fault>) {
        self.fault = fault;
    }

    /// Executes an inline job and returns its completion, or queues a background job and returns
    /// `None`.
    ///
    /// # Panics
    ///
    /// Panics if the queue already has a job.
    pub fn submit(&mut self, DiskJob { queue, operations }: DiskJob) -> Option<DiskCompletion> {
        let previous = self.jobs.insert(queue, operations.into());
        assert!(previous.is_none(), "{queue:?} already has a job");
        self.finish(DiskQueue::Inline)
    }

    /// Returns whether the queue has a job.
    pub fn is_busy(&self, queue: DiskQueue) -> bool {
        self.jobs.contains_key(&queue)
    }

    /// Returns whether the next operation of the queue's job is an fsync.
    pub fn is_syncing(&self, queue: DiskQueue) -> bool {
        let next = self.jobs.get(&queue).and_then(VecDeque::front);
        next.is_some_and(is_fsync)
    }

    /// Executes one operation of the queue's job, and returns the completion if that ends the job.
    pub fn step(&mut self, queue: DiskQueue) -> Option<DiskCompletion> {
        let mut operations = self.jobs.remove(&queue)?;
        let result = match operations.pop_front() {
            Some(operation) => self.execute(operation),
            None => Ok(()),
        };

        if result.is_ok() && !operations.is_empty() {
            self.jobs.insert(queue, operations);
            return None;
        }

        let result = result.map_err(|message| DiskError {
            message: message.to_owned(),
            lacks_space: self.fault == Some(Fault::Full),
        });
        Some(DiskCompletion { queue, result })
    }

    /// Executes the rest of the queue's job, if it has one.
    pub fn finish(&mut self, queue: DiskQueue) -> Option<DiskCompletion> {
        while self.is_busy(queue) {
            if let Some(completion) = self.step(queue) {
                return Some(completion);
            }
        }
        None
    }

    /// Simulates SIGKILL: pending operations are dropped, and unsynced data stays in the cache.
    pub fn kill(&mut self) {
        self.jobs.clear();
    }

    /// Simulates SIGKILL at a random point of `job`, possibly in the middle of a write.
    pub fn kill_during(&mut self, DiskJob { mut operations, .. }: DiskJob, seed: u64) {
        let mut rng = Rng::with_seed(seed);
        operations.truncate(rng.usize(..=operations.len()));
        if let Some(FileOperation::Append(_, data)) = operations.last_mut() {
            data.truncate(rng.usize(..=data.len()));
        }

        for operation in operations {
            if self.execute(operation).is_err() {
                break;
            }
        }
        self.kill();
    }

    /// Simulates power loss, which destroys a random part of everything that was not fsynced.
    pub fn power_loss(&mut self, seed: u64) {
        let mut rng = Rng::with_seed(seed);
        self.kill();

        for change in self.unsynced_changes.drain(..) {
            if rng.bool() {
                change.apply(&mut self.synced_names);
            }
        }
        self.names = self.synced_names.clone();

        for inode in self.inodes.values_mut() {
            inode.lose_unsynced_data(&mut rng);
        }
    }

    fn execute(&mut self, operation: FileOperation) -> Result<(), &'static str> {
        self.inject_fault(&operation)?;

        match operation {
            FileOperation::Append(file, data) => {
                let inode = self.inode(file)?;
                inode.data.extend(data);
                inode.write_ends.push(inode.data.len());
            }
            FileOperation::Overwrite(file, data) => {
                let inode = self.inode(file)?;
                inode.overwritten.get_or_insert_with(|| inode.data.clone());
                let replaced = data.len().min(inode.data.len());
                inode.data.splice(..replaced, data);
            }
            FileOperation::Create(name) => {
                self.last_inode += 1;
                let inode = self.last_inode;
                self.inodes.insert(inode, Inode::default());
                self.change_directory(DirectoryChange::Link { name, inode });
            }
            FileOperation::Rename(from, to) => {
                let inode = self.lookup(from)?;
                self.change_directory(DirectoryChange::Rename { from, to, inode });
            }
            FileOperation::Remove(name) => self.change_directory(DirectoryChange::Unlink { name }),
            FileOperation::Sync(file) => self.inode(file)?.sync(),
            FileOperation::SyncDirectory(directory) => self.sync_directory(directory),
            // The marker is not one of the journal's files.
            FileOperation::EmptyMarker => {}
        }
        Ok(())
    }

    /// Fails if the current fault affects `operation`.
    fn inject_fault(&mut self, operation: &FileOperation) -> Result<(), &'static str> {
        match (self.fault, operation) {
            (Some(Fault::ReadOnly), _) => Err("read-only file system"),
            (Some(Fault::SyncFails), _) if is_fsync(operation) => Err("input/output error"),
            (Some(Fault::Full), FileOperation::Append(file, data)) => {
                self.inode(*file)?.data.extend(&data[..data.len() / 2]);
                Err("no space left on device")
            }
            _ => Ok(()),
        }
    }

    fn sync_directory(&mut self, directory: DiskDirectory) {
        let in_directory = |change: &mut DirectoryChange| change.directory() == directory;
        for change in self.unsynced_changes.extract_if(.., in_directory) {
            change.apply(&mut self.synced_names);
        }

        // An inode is needed for as long as it can have a name after power loss.
        self.inodes.retain(|inode, _| {
            let has_synced_name = self.synced_names.values().any(|other| other == inode);
            let mut unsynced = self.unsynced_changes.iter();
            has_synced_name || unsynced.any(|change| change.named_inode() == Some(*inode))
        });
    }

    fn lookup(&self, file: FileId) -> Result<u64, &'static str> {
        self.names.get(&file).copied().ok_or("no such file")
    }

    fn inode(&mut self, file: FileId) -> Result<&mut Inode, &'static str> {
        let number = self.lookup(file)?;
        let inode = self.inodes.get_mut(&number);
        Ok(inode.expect("linked inodes are retained"))
    }

    /// Changes a directory entry, without an fsync.
    fn change_directory(&mut self, change: DirectoryChange) {
        change.apply(&mut self.names);
        self.unsynced_changes.push(change);
    }
}

fn is_fsync(operation: &FileOperation) -> bool {
    matches!(
        operation,
        FileOperation::Sync(_) | FileOperation::SyncDirectory(_) | FileOperation::EmptyMarker
    )
}
