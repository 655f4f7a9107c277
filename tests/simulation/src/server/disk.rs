//! Gives the in-memory disk a latency, so that its queues interleave.

use crate::context::Context;
use crate::fault::{Crash, DiskState};
use crate::time::{Micros, NEVER};
use fairlock_engine::journal::{DiskCompletion, DiskJob, DiskQueue, FileContents, MemoryDisk};

/// What a replaced disk contains.
#[derive(Clone, Copy)]
pub(crate) enum Replacement {
    Empty,
    /// The files as they were when the node last started.
    Backup,
}

#[derive(Default)]
pub(super) struct Disk {
    contents: MemoryDisk,
    backup: MemoryDisk,
    fault: Option<DiskState>,
    /// What an fsync takes beyond the latency of every operation.
    pub(super) fsync_time: Micros,
    /// When each busy queue finishes its next operation, with the earliest last.
    busy: Vec<(Micros, DiskQueue)>,
}

impl Disk {
    /// Takes a backup and returns the files.
    pub(super) fn open(&mut self) -> FileContents {
        self.backup = self.contents.clone();
        self.contents.files()
    }

    /// Returns whether the state has changed.
    pub(super) fn set_state(&mut self, state: DiskState) -> bool {
        self.contents.set_fault(match state {
            DiskState::Failing(fault) => Some(fault),
            _ => None,
        });

        let fault = (state != DiskState::Healthy).then_some(state);
        let has_changed = self.fault != fault;
        self.fault = fault;
        has_changed
    }

    /// Replaces the contents. A fault of the disk remains.
    pub(super) fn replace(&mut self, replacement: Replacement) {
        self.contents = match replacement {
            Replacement::Empty => MemoryDisk::default(),
            Replacement::Backup => self.backup.clone(),
        };
        self.set_state(self.fault.unwrap_or(DiskState::Healthy));
    }

    /// Starts a job. An inline job completes at once, and any other in [`Self::poll`].
    pub(super) fn submit(&mut self, cx: &mut Context, job: DiskJob) -> Option<DiskCompletion> {
        let queue = job.queue;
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
        self.busy.clear();
        match crash {
            Crash::Kill => self.contents.kill(),
            Crash::PowerLoss => self.contents.power_loss(cx.rng.u64(..)),
        }
    }

    /// Returns when the next operation finishes.
    pub(super) fn next_step(&self) -> Micros {
        if self.fault == Some(DiskState::Stalled) {
            return NEVER;
        }
        self.busy.last().map_or(NEVER, |(at, _)| *at)
    }

    /// Executes the operations that are due, until one completes a job.
    pub(super) fn poll(&mut self, cx: &mut Context) -> Option<DiskCompletion> {
        while self.next_step() <= cx.now {
            let (_, queue) = self.busy.pop()?;
            match self.contents.step(queue) {
                None => self.schedule(cx, queue),
                completion => return completion,
            }
        }
        None
    }

    /// Chooses when the next operation of `queue` finishes.
    fn schedule(&mut self, cx: &mut Context, queue: DiskQueue) {
        let mut latency = cx.rng.u64(cx.plan.disk_latency.clone());
        if self.contents.is_syncing(queue) {
            latency += self.fsync_time;
        }
        self.busy.push((cx.now + latency, queue));
        self.busy.sort_by(|a, b| b.cmp(a));
    }
}
