//! Openraft's log store. Reads come from memory, and concurrent writes share an fsync.
//!
//! A write changes the contents in memory at once, and queues a [`WriteJob`]. The task
//! [`write_jobs`] writes all queued jobs with one fsync, and then runs their callbacks. It also
//! times each write, so that the node can report a slow disk. While the log is idle, it times a
//! *disk check* instead.

use crate::files::RaftLogWriter;
use crate::runtime::spawn_blocking;
use crate::storage::{LogContents, Write};
use crate::types::{Entry, LogId, Types, Vote, entry_size, lock};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogIdOptionExt, LogState, RaftLogReader};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// The limit on the entries that wait for the disk. Beyond it openraft blocks, and so do its
/// heartbeats. A leader's followers keep committing during its own slow write, so the limit must
/// leave time for the handoff of Raft mode 7.
const MAX_PENDING_BYTES: usize = 256 << 20;
/// A replication message has several entries only if they fit in this size.
const BATCH_BYTES: usize = 128 << 10;

/// Receives the result of a write, after its fsync.
type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Records that wait for the disk.
struct WriteJob {
    writes: Vec<Write>,
    /// Whether `writes` are the whole log, and replace the file.
    replace: bool,
    done: Callback,
    /// Returns the job's share of [`MAX_PENDING_BYTES`] when it is dropped.
    _pending_bytes: OwnedSemaphorePermit,
}

/// The state of the last write of a vote. See [`RaftLog::is_voting`].
enum VoteWrite {
    Running,
    Finished { voting_until: Instant },
}

/// A handle to the log. Its clones share the contents and the writer task.
#[derive(Clone)]
pub(crate) struct RaftLog {
    contents: Arc<Mutex<LogContents>>,
    jobs: mpsc::UnboundedSender<WriteJob>,
    /// Bounds `jobs`, with one permit for each byte.
    capacity: Arc<Semaphore>,
    /// The time from which the disk counts as slow. A write sets it to its own deadline, unless it
    /// is already set, and clears it by finishing in time. So a stalled write shows as slow while
    /// it is still running.
    slow_from: Arc<Mutex<Option<Instant>>>,
    /// A write is slow if it takes this long.
    slow_after: Duration,
    vote_write: Arc<Mutex<VoteWrite>>,
    /// A vote that `save_vote` has left for the next `append` to write. The clones need not share
    /// it, because openraft calls both methods on the same clone.
    deferred_vote: Option<Write>,
}

impl RaftLog {
    /// Starts the writer. A write is slow if it takes `slow_after` or longer.
    pub(crate) fn new(writer: RaftLogWriter, contents: LogContents, slow_after: Duration) -> Self {
        let (jobs, receiver) = mpsc::unbounded_channel();
        let slow_from = Arc::<Mutex<_>>::default();
        tokio::spawn(write_jobs(writer, receiver, slow_from.clone(), slow_after));

        Self {
            contents: Arc::new(Mutex::new(contents)),
            jobs,
            capacity: Arc::new(Semaphore::new(MAX_PENDING_BYTES)),
            slow_from,
            slow_after,
            vote_write: Arc::new(Mutex::new(VoteWrite::Finished {
                voting_until: Instant::now(),
            })),
            deferred_vote: None,
        }
    }

    /// Returns whether a write is or was slow, and no later one has finished in time.
    pub(crate) fn is_slow(&self) -> bool {
        lock(&self.slow_from).is_some_and(|time| time <= Instant::now())
    }

    /// Returns whether a vote is being written, or was written only just now.
    ///
    /// Openraft's election timer runs during the write, so after a slow write it could start a new
    /// election before the winner has announced itself. The vote therefore counts as in progress
    /// for as long again as its write took, but for at most `slow_after`.
    pub(crate) fn is_voting(&self) -> bool {
        match *lock(&self.vote_write) {
            VoteWrite::Running => true,
            VoteWrite::Finished { voting_until } => Instant::now() < voting_until,
        }
    }

    /// Returns once a write has failed.
    pub(crate) async fn failure(&self) -> io::Error {
        // The writer task ends after an error, which closes its queue.
        self.jobs.closed().await;
        io::Error::other("a write to the log failed")
    }

    /// Applies `writes` to the contents in memory, and queues them for the disk. `done` receives
    /// the result after the fsync.
    ///
    /// `bytes` is the memory that the entries in `writes` take, and the call waits until the queue
    /// has room for it. Other records are too rare to count.
    async fn submit(&self, mut writes: Vec<Write>, bytes: usize, done: Callback) -> io::Result<()> {
        let permits = bytes.min(MAX_PENDING_BYTES) as u32;
        let permit = self
            .capacity
            .clone()
            .acquire_many_owned(permits)
            .await
            .expect("the semaphore is never closed");

        // Jobs must be queued in the order in which they change the contents, so the lock is held
        // until the job is sent.
        let mut contents = lock(&self.contents);

        // Appending a purge would free no space, so a purge rewrites the file with what remains.
        let replace = matches!(writes[..], [Write::Purge(_)]);
        for write in &writes {
            contents.apply(write.clone());
        }
        if replace {
            writes = contents.to_writes();
        }

        let job = WriteJob {
            writes,
            replace,
            done,
            _pending_bytes: permit,
        };
        self.jobs
            .send(job)
            .map_err(|_| io::Error::other("an earlier write to the log failed"))
    }

    /// Returns once `write` and all earlier writes are fsynced.
    pub(crate) async fn write(&self, write: Write) -> io::Result<()> {
        let (sender, result) = oneshot::channel();
        let done = Box::new(|result| {
            let _ = sender.send(result);
        });

        self.submit(vec![write], 0, done).await?;
        result.await.map_err(io::Error::other)?
    }

    /// Returns the last index to purge so that at most `retained_bytes` of the entries up to
    /// `index` remain. Returns `None` if they already fit.
    pub(crate) fn purge_point(&self, index: u64, retained_bytes: usize) -> Option<u64> {
        let contents = lock(&self.contents);

        let mut bytes = 0;
        for (&candidate, stored) in contents.entries.range(..=index).rev() {
            bytes += entry_size(&stored.entry);
            if bytes > retained_bytes {
                return Some(candidate);
            }
        }

        None
    }

    /// Returns the entries in `range` that fit in `max_bytes`, and at least the first.
    fn read(&self, range: impl RangeBounds<u64>, max_bytes: usize) -> Vec<Entry> {
        let contents = lock(&self.contents);
        let from_start = (range.start_bound(), Bound::Unbounded);

        let mut entries = Vec::new();
        let mut bytes = 0;
        for (index, stored) in contents.entries.range(from_start) {
            bytes += entry_size(&stored.entry);
            if !range.contains(index) || (bytes > max_bytes && !entries.is_empty()) {
                break;
            }
            entries.push(stored.entry.clone());
        }

        entries
    }
}

/// Writes the queued jobs in batches, until the queue is closed or a write fails.
async fn write_jobs(
    mut writer: RaftLogWriter,
    mut receiver: mpsc::UnboundedReceiver<WriteJob>,
    slow_from: Arc<Mutex<Option<Instant>>>,
    slow_after: Duration,
) {
    let mut jobs = Vec::new();
    let mut is_failure_logged = false;

    loop {
        // Take all queued jobs. Only a write shows that the disk has stalled or recovered, and
        // reads cause none. So if no job arrives, continue with a disk check.
        let idle_time = time_until_check(*lock(&slow_from), slow_after);
        let receive = receiver.recv_many(&mut jobs, usize::MAX);
        let received = timeout(idle_time, receive).await.ok();
        let is_idle = received.is_none();
        let is_closed = received == Some(0);
        if is_closed {
            return;
        }

        // A job that replaces the file includes the effect of all earlier jobs, so skip their
        // records. Their callbacks still run below.
        let replacement = jobs.iter().rposition(|job| job.replace);
        let needed = jobs[replacement.unwrap_or(0)..].iter_mut();
        let writes: Vec<_> = needed.flat_map(|job| job.writes.drain(..)).collect();

        // Publish the deadline before the write, which may never return.
        let deadline = Instant::now() + slow_after;
        lock(&slow_from).get_or_insert(deadline);

        #[cfg(test)]
        {
            let count = if replacement.is_some() { 2 } else { 1 };
            writer.files.disk.simulate_fsyncs(count).await;
        }

        let task = spawn_blocking(move || {
            let mut check = Ok(());
            match replacement {
                Some(_) => writer.replace(&writes)?,
                None if is_idle => check = writer.check_disk(),
                None => writer.append(&writes)?,
            }
            io::Result::Ok((writer, check))
        });
        let result = task.await.unwrap_or_else(|panic| Err(panic.into()));

        // A failed check has lost nothing, so it only counts as a slow write.
        if let Ok((_, Err(error))) = &result {
            if !is_failure_logged {
                tracing::warn!(%error, "disk check failed");
            }
            is_failure_logged = true;
        } else if Instant::now() < deadline {
            *lock(&slow_from) = None;
            is_failure_logged = false;
        }

        for job in jobs.drain(..) {
            let outcome = match &result {
                Ok(_) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            };
            (job.done)(outcome);
        }

        // The file's contents are unknown after an error, so end the task. This closes the queue,
        // and later writes fail.
        let Ok((next, _)) = result else { return };
        writer = next;
    }
}

/// Returns how long an idle log waits before its next disk check.
///
/// A disk that has just become slow is checked sooner, or the wait itself would make a brief stall
/// look like a lasting one. One that stays slow is not, because writes queue behind each check.
fn time_until_check(slow_from: Option<Instant>, slow_after: Duration) -> Duration {
    match slow_from {
        Some(time) if time.elapsed() < 2 * slow_after => slow_after / 4,
        _ => slow_after,
    }
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.read(range, usize::MAX))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.read(start..end, BATCH_BYTES))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.contents).vote)
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let contents = lock(&self.contents);
        let last = contents.entries.values().next_back();
        Ok(LogState {
            last_purged_log_id: contents.purged,
            last_log_id: last.map(|stored| stored.entry.log_id).or(contents.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    /// Fsyncs a vote for a new term or candidate.
    ///
    /// Openraft saves the same vote a second time, to mark its candidate as the winner. It handles
    /// no message during a save, so a second fsync would delay heartbeats. Contrary to the trait's
    /// contract, the second save therefore returns at once, and the mark is written with the next
    /// entries.
    ///
    /// Losing the mark in a crash is safe. The term and the candidate are durable, and no other
    /// vote is ordered between the unmarked and the marked vote, so the node rejects the same
    /// candidates and leaders afterwards. It only restarts without the leader's lease, on which no
    /// read relies.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let write = Write::Vote((*vote).into());
        let previous = lock(&self.contents).vote.replace(*vote);
        let is_second_save = previous.is_some_and(|previous| previous.leader_id == vote.leader_id);
        if is_second_save {
            self.deferred_vote = Some(write);
            return Ok(());
        }
        self.deferred_vote = None;

        // `is_voting` holds during the write, and for a similar time afterwards.
        let start = Instant::now();
        *lock(&self.vote_write) = VoteWrite::Running;
        let result = self.write(write).await;
        let voting_until = Instant::now() + start.elapsed().min(self.slow_after);
        *lock(&self.vote_write) = VoteWrite::Finished { voting_until };
        result
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        let mut writes = Vec::from_iter(self.deferred_vote.take());
        let mut bytes = 0;
        for entry in entries {
            bytes += entry_size(&entry);
            writes.push(Write::entry(entry));
        }

        let done = Box::new(|result| callback.io_completed(result));
        self.submit(writes, bytes, done).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.write(Write::Truncate(last.next_index())).await
    }

    /// Does not wait for the new file, which would delay heartbeats. After a crash, the entries
    /// are purged again. An error is reported by [`RaftLog::failure`].
    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let writes = vec![Write::Purge(last.into())];
        self.submit(writes, 0, Box::new(drop)).await
    }
}
