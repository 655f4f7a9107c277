//! A simulated data directory for crash tests.

use super::format::SECTOR_BYTES;
use super::io::{DiskCompletion, DiskJob, DiskQueue, FileContents, FileId, FileOperation};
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

#[derive(Clone, Default, Debug)]
struct Inode {
    data: Vec<u8>,
    synced_len: usize,
    /// The offsets at which unsynced writes ended.
    write_ends: Vec<usize>,
}

impl Inode {
    fn sync(&mut self) {
        self.synced_len = self.data.len();
        self.write_ends.clear();
    }

    fn lose_unsynced_data(&mut self, rng: &mut Rng) {
        let unsynced = self.synced_len..self.data.len();
        match rng.u8(..4) {
            0 => self.data.truncate(unsynced.start),
            1 => self.data.truncate(rng.usize(unsynced.start..=unsynced.end)),
            2 if !unsynced.is_empty() => {
                // One sector keeps the contents that it had before one of the writes.
                let offset = rng.usize(unsynced.clone());
                let sector = offset - offset % SECTOR_BYTES;
                let write = self.write_ends.iter().rfind(|end| **end <= offset);
                let start = sector.max(*write.unwrap_or(&unsynced.start));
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
struct DirectoryChange {
    name: FileId,
    /// `None` removes the name.
    inode: Option<u64>,
    renamed_from: Option<FileId>,
}

impl DirectoryChange {
    fn apply(self, names: &mut Names) {
        names.remove(&self.renamed_from.unwrap_or(self.name));
        names.extend(self.inode.map(|inode| (self.name, inode)));
    }
}

/// Executes jobs in memory, and tracks which data and directory entries have been fsynced.
///
/// A background job only advances in [`step`](Self::step), so the caller controls how the queues
/// interleave and can stall any of them.
#[derive(Clone, Default, Debug)]
pub struct MemoryDisk {
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: Names,
    synced_names: Names,
    unsynced_links: Vec<DirectoryChange>,
    jobs: BTreeMap<DiskQueue, VecDeque<FileOperation>>,
    fault: Option<Fault>,
}

impl MemoryDisk {
    /// Returns the files as a starting process would read them.
    pub fn files(&self) -> FileContents {
        let names = self.names.iter();
        names
            .map(|(name, inode)| (*name, self.inodes[inode].data.clone()))
            .collect()
    }

    /// Injects or clears a fault.
    pub fn set_fault(&mut self, fault: Option<Fault>) {
        self.fault = fault;
    }

    /// Executes an inline job, or queues a background job.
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
        matches!(
            self.jobs.get(&queue).and_then(VecDeque::front),
            Some(FileOperation::Sync(_) | FileOperation::SyncDirectory(_))
        )
    }

    /// Executes one operation of the queue's job, and returns the completion if that ends the job.
    pub fn step(&mut self, queue: DiskQueue) -> Option<DiskCompletion> {
        let mut operations = self.jobs.remove(&queue)?;
        let result = operations
            .pop_front()
            .map_or(Ok(()), |next| self.execute(next));
        if result.is_ok() && !operations.is_empty() {
            self.jobs.insert(queue, operations);
            return None;
        }
        let result = result.map_err(str::to_owned);
        Some(DiskCompletion { queue, result })
    }

    /// Executes the rest of the queue's job, if it has one.
    pub fn finish(&mut self, queue: DiskQueue) -> Option<DiskCompletion> {
        let remaining = self.jobs.get(&queue)?.len();
        (0..=remaining).find_map(|_| self.step(queue))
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
        let _ = operations
            .into_iter()
            .try_for_each(|next| self.execute(next));
        self.kill();
    }

    /// Simulates power loss, which destroys a random part of everything that was not fsynced.
    pub fn power_loss(&mut self, seed: u64) {
        let mut rng = Rng::with_seed(seed);
        self.kill();
        for link in self.unsynced_links.drain(..).filter(|_| rng.bool()) {
            link.apply(&mut self.synced_names);
        }
        self.names = self.synced_names.clone();
        for inode in self.inodes.values_mut() {
            inode.lose_unsynced_data(&mut rng);
        }
    }

    fn execute(&mut self, operation: FileOperation) -> Result<(), &'static str> {
        match (operation, self.fault) {
            (_, Some(Fault::ReadOnly)) => return Err("read-only file system"),
            (FileOperation::Sync(_) | FileOperation::SyncDirectory(_), Some(Fault::SyncFails)) => {
                return Err("input/output error");
            }
            (FileOperation::Append(file, data), Some(Fault::Full)) => {
                self.inode(file)?.data.extend(&data[..data.len() / 2]);
                return Err("no space left on device");
            }
            (FileOperation::Append(file, data), _) => {
                let inode = self.inode(file)?;
                inode.data.extend(data);
                inode.write_ends.push(inode.data.len());
            }
            (FileOperation::Create(file), _) => {
                self.next_inode += 1;
                self.inodes.insert(self.next_inode, Inode::default());
                self.link(file, Some(self.next_inode), None);
            }
            (FileOperation::Rename(from, to), _) => {
                self.link(to, Some(self.lookup(from)?), Some(from))
            }
            (FileOperation::Remove(file), _) => self.link(file, None, None),
            (FileOperation::Sync(file), _) => self.inode(file)?.sync(),
            (FileOperation::SyncDirectory(directory), _) => {
                let in_directory = |link: &mut DirectoryChange| link.name.directory() == directory;
                for link in self.unsynced_links.extract_if(.., in_directory) {
                    link.apply(&mut self.synced_names);
                }
                self.inodes.retain(|inode, _| {
                    self.synced_names.values().any(|other| other == inode)
                        || self
                            .unsynced_links
                            .iter()
                            .any(|link| link.inode == Some(*inode))
                });
            }
        }
        Ok(())
    }

    fn lookup(&self, file: FileId) -> Result<u64, &'static str> {
        self.names.get(&file).copied().ok_or("no such file")
    }

    fn inode(&mut self, file: FileId) -> Result<&mut Inode, &'static str> {
        let inode = self.lookup(file)?;
        Ok(self
            .inodes
            .get_mut(&inode)
            .expect("linked inodes are retained"))
    }

    fn link(&mut self, name: FileId, inode: Option<u64>, renamed_from: Option<FileId>) {
        let link = DirectoryChange {
            name,
            inode,
            renamed_from,
        };
        link.apply(&mut self.names);
        self.unsynced_links.push(link);
    }
}
