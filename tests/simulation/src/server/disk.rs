//! Gives the in-memory disk a latency, so that its queues interleave.

use crate::context::Context;
use crate::fault::{Crash, DiskState};
use crate::time::{Micros, NEVER};
use fairlock_engine::journal::{
    DiskCompletion, DiskJob, DiskQueue, Exposure, Fault, FileContents, FileOperation, MemoryDisk,
};
use std::collections::BTreeSet;

/// What a replaced disk contains.
#[derive(Clone, Copy)]
pub(crate) enum Replacement {
    Empty,
    /// The files as they were when the node last started.
    Backup,
}

/// The operation that a queue is executing. The one that finishes first sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Operation {
    done_at: Micros,
    queue: DiskQueue,
}

pub(super) struct Disk {
    contents: MemoryDisk,
    /// What the file `running` says (Durability 9). The ID of an earlier boot means the same as an
    /// empty file, so power loss turns `PowerLoss` into `Restart`.
    marker: Exposure,
    /// Whether this process has emptied and fsynced that file, and not written it since.
    is_marker_durable: bool,
    /// Whether the job of the sync queue does that.
    is_emptying_marker: bool,
    backup: MemoryDisk,
    backup_marker: Exposure,
    state: DiskState,
    /// What an fsync takes beyond the latency of every operation.
    pub(super) fsync_time: Micros,
    /// One operation for each background queue that has a job.
    in_flight: BTreeSet<Operation>,
}

impl Disk {
    pub(super) fn new() -> Self {
        Self {
            contents: MemoryDisk::default(),
            marker: Exposure::None,
            is_marker_durable: false,
            is_emptying_marker: false,
            backup: MemoryDisk::default(),
            backup_marker: Exposure::None,
            state: DiskState::Healthy,
            fsync_time: 0,
            in_flight: BTreeSet::new(),
        }
    }

    /// Takes a backup and returns the files.
    pub(super) fn open(&mut self) -> FileContents {
        self.backup = self.contents.clone();
        self.backup_marker = self.marker;
        self.contents.files()
    }

    /// Returns whether a node that starts now may lack grants.
    pub(super) fn may_lack_grants(&self) -> bool {
        self.marker == Exposure::Restart
    }

    /// Updates the file `running`, unless the disk is read-only.
    pub(super) fn write_marker(&mut self, exposure: Exposure) {
        self.marker = match (self.state, exposure) {
            (DiskState::Failing(Fault::ReadOnly), _) => return,
            // There is no room for the boot ID, so the file stays empty.
            (DiskState::Failing(Fault::Full), Exposure::PowerLoss) => Exposure::Restart,
            _ => exposure,
        };
        self.is_marker_durable &= self.marker == Exposure::Restart;
    }

    /// Returns whether an exit now loses what was not fsynced, and the next start cannot tell.
    pub(super) fn is_lost_unnoticed(&self) -> bool {
        self.is_lost() && !self.is_marker_durable
    }

    fn is_lost(&self) -> bool {
        self.state == DiskState::Failing(Fault::ReadOnly)
    }

    pub(super) fn state(&self) -> DiskState {
        self.state
    }

    pub(super) fn set_state(&mut self, state: DiskState) {
        self.state = state;
        self.contents.set_fault(match state {
            DiskState::Failing(fault) => Some(fault),
            _ => None,
        });
    }

    /// Replaces the contents. A fault of the disk remains.
    pub(super) fn replace(&mut self, replacement: Replacement) {
        self.contents = match replacement {
            Replacement::Empty => MemoryDisk::default(),
            Replacement::Backup => self.backup.clone(),
        };
        self.marker = match replacement {
            Replacement::Empty => Exposure::None,
            Replacement::Backup => self.backup_marker,
        };
        self.set_state(self.state);
    }

    /// Starts a job. An inline job completes at once, and any other in [`Self::poll`].
    pub(super) fn submit(&mut self, cx: &mut Context, job: DiskJob) -> Option<DiskCompletion> {
        let queue = job.queue;
        self.is_emptying_marker |= job.operations == [FileOperation::EmptyMarker];
        let completion = self.contents.submit(job);
        if queue != DiskQueue::Inline {
            self.schedule(cx, queue);
        }
        completion
    }

    /// Executes part of a job, possibly ending in the middle of a write.
    pub(super) fn tear(&mut self, cx: &mut Context, job: DiskJob) {
        self.contents.kill_during(job, cx.rng.u64(..));
    }

    pub(super) fn crash(&mut self, cx: &mut Context, crash: Crash) {
        self.in_flight.clear();
        self.is_emptying_marker = false;
        self.is_marker_durable = false;

        match crash {
            Crash::Kill if self.is_lost() => self.contents.power_loss(cx.rng.u64(..)),
            Crash::Kill => self.contents.kill(),
            Crash::PowerLoss => {
                self.contents.power_loss(cx.rng.u64(..));
                if self.marker == Exposure::PowerLoss {
                    self.marker = Exposure::Restart;
                }
            }
        }
    }

    /// Returns when the next operation finishes.
    pub(super) fn next_step(&self) -> Micros {
        if self.state == DiskState::Stalled {
            return NEVER;
        }
        self.in_flight.first().map_or(NEVER, |next| next.done_at)
    }

    /// Executes the operations that are due, until one completes a job.
    pub(super) fn poll(&mut self, cx: &mut Context) -> Option<DiskCompletion> {
        while self.next_step() <= cx.now {
            let Operation { queue, .. } = self.in_flight.pop_first().expect("an operation is due");
            match self.contents.step(queue) {
                None => self.schedule(cx, queue),
                Some(completion) => {
                    self.record_completion(&completion);
                    return Some(completion);
                }
            }
        }
        None
    }

    /// Applies the job that empties the file `running`, if this is its `completion`.
    fn record_completion(&mut self, completion: &DiskCompletion) {
        if completion.queue != DiskQueue::Sync {
            return;
        }

        let was_emptying_marker = std::mem::take(&mut self.is_emptying_marker);
        if was_emptying_marker && completion.result.is_ok() {
            self.marker = Exposure::Restart;
            self.is_marker_durable = true;
        }
    }

    /// Chooses when the next operation of `queue` finishes.
    fn schedule(&mut self, cx: &mut Context, queue: DiskQueue) {
        let mut latency = cx.rng.u64(cx.plan.disk_latency.clone());
        if self.contents.is_syncing(queue) {
            latency += self.fsync_time;
        }

        let done_at = cx.now + latency;
        self.in_flight.insert(Operation { done_at, queue });
    }
}
