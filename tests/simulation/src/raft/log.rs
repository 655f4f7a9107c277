//! The committed log, and each node's copy of it.

use crate::coverage::{Case, Coverage};
use crate::time::Micros;
use bytes::Bytes;
use fairlock_engine::locks::{LockTable, SnapshotCursor, SnapshotLoader};
use fairlock_engine::raft::RaftEvent;
use fairlock_engine::time::Time;

/// Small, so that snapshots have several chunks.
const CHUNK_BYTES: usize = 512;

/// The committed log. All replicas share it, so they cannot disagree about a committed batch.
#[derive(Default)]
pub(super) struct Log {
    epoch: u64,
    batches: Vec<Bytes>,
    /// The current epoch's uncommitted batch, which outlives the process that proposed it.
    proposed: Option<Bytes>,
}

impl Log {
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }

    /// Records an uncommitted batch, unless another epoch has begun.
    pub(super) fn propose(&mut self, epoch: u64, data: Bytes, coverage: &mut Coverage) {
        if epoch == self.epoch {
            assert!(self.proposed.is_none(), "two proposals are pending");
            self.proposed = Some(data);
        } else {
            coverage.hit(Case::StaleProposal);
        }
    }

    /// Commits the pending proposal, if there is one. An empty one adds no entry.
    pub(super) fn commit(&mut self) {
        let batch = self.proposed.take();
        self.batches.extend(batch.filter(|data| !data.is_empty()));
    }

    /// Begins an epoch, after committing or discarding the last proposal of the previous one.
    pub(super) fn begin(&mut self, commit: bool, coverage: &mut Coverage) {
        let in_doubt = self.proposed.take();
        // An empty batch changes no table, so its fate does not matter.
        match in_doubt.filter(|data| !data.is_empty()) {
            Some(data) if commit => {
                coverage.hit(Case::InDoubtCommitted);
                self.batches.push(data);
            }
            Some(_) => coverage.hit(Case::InDoubtDiscarded),
            None => {}
        }
        self.epoch += 1;
    }

    /// Builds the table of the first `len` batches without using any node's snapshot.
    pub(super) fn replay(&self, len: usize) -> LockTable {
        let mut copy = LogCopy::default();
        copy.apply_until(Time(0), len);
        copy.restore(self)
    }
}

/// One node's snapshot and the batches after it. Indexes count batches from the start of the log.
pub(super) struct LogCopy {
    snapshot: Vec<Bytes>,
    snapshot_index: usize,
    snapshot_time: Time,
    /// When each batch after the snapshot arrived.
    times: Vec<Time>,
    /// How many batches this process knows to be committed.
    applied: usize,
    /// How many batches the node's table reflects, or `None` if it must be replaced.
    delivered: Option<usize>,
}

impl Default for LogCopy {
    fn default() -> Self {
        Self {
            snapshot: encode(&LockTable::default(), Time(0)),
            snapshot_index: 0,
            snapshot_time: Time(0),
            times: Vec::new(),
            applied: 0,
            delivered: None,
        }
    }
}

impl LogCopy {
    pub(super) fn applied(&self) -> usize {
        self.applied
    }

    pub(super) fn delivered(&self) -> Option<usize> {
        self.delivered
    }

    pub(super) fn snapshot_index(&self) -> usize {
        self.snapshot_index
    }

    /// Resets this copy to what a restarted node finds on its disk.
    ///
    /// The commit index is not stored, so a new process starts from the snapshot. Stored times are
    /// wall clock readings, which appear too old by `clock_step` if that clock has jumped ahead.
    pub(super) fn restart(&mut self, clock_step: Micros) {
        for time in self.times.iter_mut().chain([&mut self.snapshot_time]) {
            time.0 = time.0.saturating_sub(clock_step);
        }
        self.applied = self.snapshot_index;
        self.delivered = None;
    }

    /// Records that the first `index` batches are committed. Those that are new arrive at `now`.
    pub(super) fn apply_until(&mut self, now: Time, index: usize) {
        self.applied = self.applied.max(index);
        let len = self.times.len().max(self.applied - self.snapshot_index);
        self.times.resize(len, now);
    }

    /// Returns a copy that has only this one's snapshot, received at `now`.
    pub(super) fn send_snapshot(&self, now: Time) -> Self {
        Self {
            snapshot: self.snapshot.clone(),
            snapshot_index: self.snapshot_index,
            snapshot_time: now,
            times: Vec::new(),
            applied: self.snapshot_index,
            delivered: None,
        }
    }

    /// Returns whether the node is up to date, and the batches after the snapshot exceed
    /// `min_bytes`.
    pub(super) fn needs_compaction(&self, log: &Log, min_bytes: usize) -> bool {
        let batches = &log.batches[self.snapshot_index..self.applied];
        let bytes: usize = batches.iter().map(Bytes::len).sum();
        self.delivered == Some(self.applied) && bytes > min_bytes
    }

    /// Replaces the snapshot with one that includes all applied batches.
    pub(super) fn compact(&mut self, now: Time, log: &Log) {
        self.snapshot = encode(&self.restore(log), now);
        self.times.drain(..self.applied - self.snapshot_index);
        self.snapshot_index = self.applied;
        self.snapshot_time = now;
    }

    /// Omits the node's own batch, which ends at `index`, from the next update.
    pub(super) fn mark_delivered(&mut self, index: usize) {
        if self.delivered.is_some() {
            self.delivered = Some(index);
        }
    }

    /// Makes the next update replace the node's table, which may have uncommitted changes.
    pub(super) fn mark_diverged(&mut self) {
        self.delivered = None;
    }

    /// Returns the event that brings the node up to date, and counts it as delivered.
    pub(super) fn take_update(&mut self, log: &Log) -> Option<RaftEvent> {
        let previous = self.delivered;
        self.delivered = Some(self.applied);

        match previous {
            None => Some(RaftEvent::Reset(Box::new(self.restore(log)))),
            Some(from) if from == self.applied => None,
            Some(from) => Some(RaftEvent::Apply(self.batches(log, from).collect())),
        }
    }

    /// Returns the applied batches from index `from` on, with their arrival times.
    fn batches(&self, log: &Log, from: usize) -> impl Iterator<Item = (Time, Bytes)> {
        let times = self.times[from - self.snapshot_index..].iter().copied();
        times.zip(log.batches[from..self.applied].iter().cloned())
    }

    /// Builds a table from the snapshot and the applied batches.
    fn restore(&self, log: &Log) -> LockTable {
        // The loader's indexes need only be consecutive, so the snapshot has 0.
        let mut loader = SnapshotLoader::default();
        for chunk in &self.snapshot {
            loader
                .load_chunk(self.snapshot_time, 0, chunk)
                .expect("a valid snapshot");
        }

        for (index, (time, data)) in (1..).zip(self.batches(log, self.snapshot_index)) {
            loader.apply(time, index, &data).expect("a valid batch");
        }
        loader.finish().expect("a complete snapshot")
    }
}

fn encode(table: &LockTable, now: Time) -> Vec<Bytes> {
    let mut cursor = SnapshotCursor::default();
    std::iter::from_fn(|| cursor.next_chunk(table, now, CHUNK_BYTES)).collect()
}
