//! Openraft's log store. Reads come from memory, and concurrent writes share an fsync.

use crate::storage::{Files, LogContents, Write};
use crate::types::{Entry, LogId, Types, Vote, entry_size, lock};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogIdOptionExt, LogState, RaftLogReader};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, oneshot};

const MAX_PENDING_JOBS: usize = 256;
/// The target size of a replication message. Its timeout grows with its size.
const BATCH_BYTES: usize = 128 << 10;

type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;
type Job = (Vec<Write>, Callback);

#[derive(Clone)]
pub(crate) struct Log {
    contents: Arc<Mutex<LogContents>>,
    jobs: mpsc::Sender<Job>,
}

impl Log {
    pub(crate) fn new(files: Arc<Files>, contents: LogContents) -> Self {
        let (jobs, receiver) = mpsc::channel(MAX_PENDING_JOBS);
        tokio::spawn(write_jobs(files, receiver));
        let contents = Arc::new(Mutex::new(contents));
        Self { contents, jobs }
    }

    async fn submit(&self, writes: Vec<Write>, done: Callback) -> io::Result<()> {
        let sent = self.jobs.send((writes, done)).await;
        sent.map_err(|_| io::Error::other("an earlier write to the log failed"))
    }

    /// Returns once `write` and all earlier writes are fsynced.
    pub(crate) async fn write(&self, write: Write) -> io::Result<()> {
        let (sender, result) = oneshot::channel();
        let done = Box::new(|result| drop(sender.send(result)));
        self.submit(vec![write], done).await?;
        result.await.map_err(io::Error::other)?
    }
}

async fn write_jobs(files: Arc<Files>, mut receiver: mpsc::Receiver<Job>) {
    let mut jobs = Vec::new();
    while receiver.recv_many(&mut jobs, MAX_PENDING_JOBS).await > 0 {
        let writes: Vec<_> = jobs.iter_mut().flat_map(|job| job.0.drain(..)).collect();
        let files = files.clone();
        let result = tokio::task::spawn_blocking(move || files.write_log(&writes)).await;
        let result = result.unwrap_or_else(|panic| Err(panic.into()));
        let result = result.map_err(|error| error.to_string());
        for (_, done) in jobs.drain(..) {
            done(result.clone().map_err(io::Error::other));
        }
        if result.is_err() {
            return;
        }
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let contents = lock(&self.contents);
        let entries = contents
            .entries
            .range((range.start_bound(), Bound::Unbounded));
        let entries = entries.take_while(|(index, _)| range.contains(*index));
        Ok(entries.map(|(_, entry)| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.try_get_log_entries(start..end).await?;
        let mut bytes = 0;
        entries.retain(|entry| {
            let fits = bytes < BATCH_BYTES;
            bytes += entry_size(entry);
            fits
        });
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.contents).vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let contents = lock(&self.contents);
        let last = contents.entries.values().next_back();
        Ok(LogState {
            last_purged_log_id: contents.purged,
            last_log_id: last.map(|entry| entry.log_id).or(contents.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        lock(&self.contents).vote = Some(*vote);
        self.write(Write::Vote(*vote)).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        let mut writes = Vec::new();
        for entry in entries {
            writes.push(Write::Entry(entry.clone()));
            lock(&self.contents)
                .entries
                .insert(entry.log_id.index, entry);
        }
        let done = Box::new(|result| callback.io_completed(result));
        self.submit(writes, done).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        lock(&self.contents).entries.split_off(&last.next_index());
        self.write(Write::Truncate(last.next_index())).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        {
            let mut contents = lock(&self.contents);
            contents.purged = Some(last);
            contents.entries = contents.entries.split_off(&(last.index + 1));
        }
        self.write(Write::Purge(last)).await
    }
}
