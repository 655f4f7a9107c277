//! An in-memory directory that tracks what has been fsynced.

use crate::disk::{File, RaftDisk};
use crate::types::lock;
use fastrand::Rng;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The data of each file, by name.
pub(super) type Contents = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct Inode {
    /// The name under which the file was created.
    name: String,
    data: Vec<u8>,
    /// The data at the last fsync.
    synced: Vec<u8>,
}

impl Inode {
    /// Returns the synced data, followed by none, some or all of the data appended since.
    fn after_power_loss(&self, rng: &mut Rng) -> Vec<u8> {
        let start = self.synced.len();
        let mut data = self.data.clone();
        match rng.u8(..4) {
            // Nothing was written.
            0 => data.clone_from(&self.synced),
            // Only the start of the new data was written.
            1 => data.truncate(rng.usize(start..=data.len())),
            // The length was updated, but only the end of the data was written.
            2 => {
                let end = rng.usize(start..=data.len());
                data[start..end].fill(0);
            }
            // Everything was written.
            _ => {}
        }
        data
    }
}

#[derive(Default)]
struct State {
    inodes: Vec<Inode>,
    /// The index of each file's inode.
    names: BTreeMap<String, usize>,
    /// `names` at the last fsync of the directory.
    synced_names: BTreeMap<String, usize>,
    /// The number of operations after which all others fail.
    remaining: Option<usize>,
    /// See [`MemoryDisk::fail_fsync`].
    failing_file: Option<&'static str>,
    /// See [`MemoryDisk::fail_create`].
    uncreatable_file: Option<&'static str>,
    /// The number of fsyncs of files.
    fsyncs: u64,
    fsync_time: Duration,
    fsync_time_changed: Arc<Notify>,
}

#[derive(Clone, Default)]
pub(super) struct MemoryDisk(Arc<Mutex<State>>);

impl MemoryDisk {
    /// Returns a disk on which `files` are fsynced.
    pub(super) fn with_files(files: Contents) -> Arc<Self> {
        let mut state = State::default();
        for (name, data) in files {
            state.names.insert(name.clone(), state.inodes.len());
            let synced = data.clone();
            state.inodes.push(Inode { name, data, synced });
        }
        state.synced_names = state.names.clone();
        Arc::new(Self(Arc::new(state.into())))
    }

    /// Returns the current contents, whether or not they are fsynced.
    pub(super) fn files(&self) -> Contents {
        let state = lock(&self.0);
        let mut files = Contents::new();
        for (name, &inode) in &state.names {
            files.insert(name.clone(), state.inodes[inode].data.clone());
        }
        files
    }

    /// Makes the fsyncs of a file and its replacements fail.
    pub(super) fn fail_fsync(&self, name: &'static str) {
        lock(&self.0).failing_file = Some(name);
    }

    /// Makes the creation of a file fail.
    pub(super) fn fail_create(&self, name: &'static str) {
        lock(&self.0).uncreatable_file = Some(name);
    }

    pub(super) fn fsyncs(&self) -> u64 {
        lock(&self.0).fsyncs
    }

    pub(super) fn fsync_time(&self) -> Duration {
        lock(&self.0).fsync_time
    }

    /// Sets the duration of a running replica's fsyncs. Those in progress end at once.
    pub(super) fn set_fsync_time(&self, time: Duration) {
        let mut state = lock(&self.0);
        state.fsync_time_changed.notify_waiters();
        state.fsync_time = time;
    }

    /// Makes all writes fail after this many more operations, as if the process had been killed.
    pub(super) fn stop_after(&self, operations: Option<usize>) {
        lock(&self.0).remaining = operations;
    }

    /// Returns a copy that has lost everything that was not fsynced.
    pub(super) fn synced_copy(&self) -> Arc<Self> {
        let state = lock(&self.0);
        let names = state.synced_names.iter();
        let files = names.map(|(name, inode)| (name.clone(), state.inodes[*inode].synced.clone()));
        Self::with_files(files.collect())
    }

    /// Returns a copy that has lost a random part of everything that was not fsynced.
    pub(super) fn after_power_loss(&self, rng: &mut Rng) -> Arc<Self> {
        let state = lock(&self.0);
        let mut files = Contents::new();

        // A name that is in both maps is visited twice, and its second draw replaces the first.
        for name in state.names.keys().chain(state.synced_names.keys()) {
            // Each directory entry independently has its current or its synced state.
            let names = [&state.names, &state.synced_names][rng.usize(..2)];
            if let Some(&inode) = names.get(name) {
                let data = state.inodes[inode].after_power_loss(rng);
                files.insert(name.clone(), data);
            } else {
                files.remove(name);
            }
        }
        Self::with_files(files)
    }

    /// Runs one write operation, unless the limit of `stop_after` has been reached.
    fn execute<T>(&self, operation: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = lock(&self.0);
        if let Some(remaining) = &mut state.remaining {
            *remaining = remaining.checked_sub(1).ok_or(io::ErrorKind::Interrupted)?;
        }
        operation(&mut state)
    }
}

impl RaftDisk for MemoryDisk {
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let state = lock(&self.0);
        let inode = state.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(state.inodes[*inode].data.clone())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        let inode = self.execute(|state| {
            if state.uncreatable_file == Some(name) {
                return Err(io::Error::other("disk is full"));
            }

            state.names.insert(name.to_owned(), state.inodes.len());
            state.inodes.push(Inode {
                name: name.to_owned(),
                ..Inode::default()
            });
            Ok(state.inodes.len() - 1)
        })?;
        Ok(Box::new(MemoryFile {
            disk: self.clone(),
            inode,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.execute(|state| {
            let inode = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
            state.names.insert(to.to_owned(), inode);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.execute(|state| {
            state.names.remove(name);
            Ok(())
        })
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.execute(|state| {
            state.synced_names = state.names.clone();
            Ok(())
        })
    }

    fn simulate_fsyncs(&self, count: u32) -> BoxFuture<'_, ()> {
        let state = lock(&self.0);
        let time = state.fsync_time * count;
        let changed = state.fsync_time_changed.clone().notified_owned();
        Box::pin(async move {
            if !time.is_zero() {
                let _ = timeout(time, changed).await;
            }
        })
    }
}

struct MemoryFile {
    disk: MemoryDisk,
    inode: usize,
}

impl File for MemoryFile {
    /// Takes two operations, so that a process can be killed in the middle of a write.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        for half in bytes.chunks(bytes.len() / 2 + 1) {
            self.disk.execute(|state| {
                state.inodes[self.inode].data.extend_from_slice(half);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn overwrite(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.disk.execute(|state| {
            state.inodes[self.inode].data.copy_from_slice(bytes);
            Ok(())
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.disk.execute(|state| {
            let inode = &mut state.inodes[self.inode];

            // A replacement is created as `NAME.tmp`, so compare only the start of the name.
            let failing = state.failing_file;
            if failing.is_some_and(|name| inode.name.starts_with(name)) {
                return Err(io::Error::other("disk is full"));
            }

            inode.synced.clone_from(&inode.data);
            state.fsyncs += 1;
            Ok(())
        })
    }
}
