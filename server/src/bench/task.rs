//! The load generator: one task per connection, all on one thread.
//!
//! A pair is one acquire and its release. A timed workload repeats pairs until
//! [`WorkloadState::stop`] is called. A fixed-size workload handles a given number of keys or
//! waiters, in phases that all tasks enter together.
//!
//! Each request has an `id`, which its reply repeats, so that a task can have many requests in
//! flight.

use super::connection::{LockConnection, LockReply, unexpected_reply};
use super::host::Process;
use super::schedule::Schedule;
use super::stats::Measurements;
use super::workload::{Kind, Workload};
use crate::exit::Failure;
use fairlock::__internal::protocol::{Key, Millis, Token, Wait};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Barrier;

/// For locks that are released immediately.
const PAIR_LEASE: Millis = Millis(30_000);
/// For locks that must outlast the workload.
const LONG_LEASE: Millis = Millis(600_000);
/// For locks that are left to expire.
const SHORT_LEASE: Millis = Millis(3000);

/// State shared by the tasks of one workload.
pub(super) struct WorkloadState {
    pub(super) stats: RefCell<Measurements>,
    /// When the latest reply arrived on any connection.
    pub(super) last_reply: Cell<Instant>,
    /// The first refusal, which stops the workload. The tasks still release their locks.
    pub(super) refusal: RefCell<Option<Failure>>,
    pub(super) workload: Workload,
    schedule: Option<Schedule>,
    server: Option<Process>,
    initial_memory: Option<u64>,
    /// When the measurement began. The queue workload resets it once its queue is built.
    start: Cell<Instant>,
    stopped: Cell<bool>,
    /// When the contended key was last released.
    last_release: Cell<Option<Instant>>,
    /// Separates the phases of a fixed-size workload.
    barrier: Barrier,
    /// The buffer in which [`Self::key`] builds keys.
    key_buffer: RefCell<Vec<u8>>,
}

impl WorkloadState {
    pub(super) fn new(workload: Workload, server: Option<Process>) -> WorkloadState {
        let mut key = format!("bench:{:06x}", std::process::id() & 0xff_ffff).into_bytes();
        key.resize(workload.key_bytes.into(), b'-');

        WorkloadState {
            stats: RefCell::new(Measurements::new()),
            last_reply: Cell::new(Instant::now()),
            refusal: RefCell::new(None),
            workload,
            schedule: workload.rate.map(Schedule::new),
            server,
            initial_memory: server.and_then(Process::memory),
            start: Cell::new(Instant::now()),
            stopped: Cell::new(false),
            last_release: Cell::new(None),
            barrier: Barrier::new(workload.connections as usize),
            key_buffer: RefCell::new(key),
        }
    }

    /// Ends the measurement. The tasks then release their locks and return.
    pub(super) fn stop(&self) {
        if !self.stopped.replace(true) {
            let mut stats = self.stats.borrow_mut();
            stats.time = self.start.get().elapsed();
            stats.lag = self.schedule.as_ref().map(Schedule::lag);
        }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.stopped.get()
    }

    /// Returns the key whose last eight bytes are `number` in hexadecimal. It avoids `format!`,
    /// which would be a large part of the generator's cost per pair.
    fn key(&self, number: usize) -> Key {
        let mut key = self.key_buffer.borrow_mut();
        for (place, digit) in key.iter_mut().rev().take(8).enumerate() {
            *digit = b"0123456789abcdef"[(number >> (4 * place)) & 15];
        }
        Key::new(&key).expect("valid key")
    }

    /// Counts a pair, unless the measurement has ended.
    fn count_pair(&self) {
        self.stats.borrow_mut().pairs += u64::from(self.is_running());
    }

    fn record_latency(&self, latency: Duration) {
        self.stats.borrow_mut().record(latency);
    }

    /// Records the time from the last release of the contended key to its grant at `now`. The
    /// caller releases the key immediately, so `now` also becomes the time of the last release.
    fn record_release_to_grant(&self, now: Instant) {
        if let Some(released) = self.last_release.replace(Some(now)) {
            self.record_latency(now - released);
        }
    }

    /// Records that a lease of [`SHORT_LEASE`] was seen to end at `now`.
    ///
    /// The server started the lease between `sent_at`, when its acquire was issued, and
    /// `granted_at`, when its grant arrived. An early expiry is therefore judged from the former,
    /// and lateness is measured from the latter.
    fn record_expiry(&self, sent_at: Instant, granted_at: Instant, now: Instant) {
        let lease = SHORT_LEASE.duration();
        if now < sent_at + lease {
            self.stats.borrow_mut().early_expiries += 1;
        }
        self.record_latency(now.saturating_duration_since(granted_at + lease));
    }

    /// Records how much the server's memory has grown for each of `entries` keys or waiters.
    fn record_memory(&self, entries: u64) {
        let memory = self
            .initial_memory
            .zip(self.server.and_then(Process::memory));
        self.stats.borrow_mut().bytes_per_entry = memory
            .map(|(before, after)| after.saturating_sub(before) as f64 / entries.max(1) as f64);
    }
}

/// The state of one worker in the uncontended workload.
struct Worker {
    /// The key of the current pair.
    key: Key,
    /// When the current request was issued.
    sent_at: Instant,
}

impl Worker {
    /// Returns the latency of the request that was answered at `now`, and starts timing the next.
    fn lap(&mut self, now: Instant) -> Duration {
        let latency = now - self.sent_at;
        self.sent_at = now;
        latency
    }
}

/// Generates one connection's share of a workload.
pub(super) struct LoadTask<C> {
    pub(super) index: usize,
    pub(super) connection: C,
    pub(super) shared: Rc<WorkloadState>,
}

impl<C: LockConnection> LoadTask<C> {
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let shared = Rc::clone(&self.shared);
        if let Some(schedule) = &shared.schedule {
            return self.scheduled_pairs(schedule).await;
        }

        match self.shared.workload.kind {
            Kind::Uncontended => self.uncontended_pairs().await,
            Kind::HotKey => self.contended_pairs().await,
            Kind::Held => {
                let locks = self.hold().await?;
                self.release_all(&locks).await
            }
            Kind::Queue => self.queue().await,
            Kind::Expiry => self.expiry().await,
        }
    }

    /// Runs `depth` workers that use a new key for each pair, and measures each request. A worker's
    /// index is the `id` of its requests.
    async fn uncontended_pairs(&mut self) -> Result<(), Failure> {
        let mut workers = Vec::new();
        for id in 0..self.depth() {
            let key = self.own_key(id);
            self.connection.acquire(id, &key, PAIR_LEASE, Wait::Forever);
            workers.push(Worker {
                key,
                sent_at: Instant::now(),
            });
        }

        // The pairs that have started, but whose release has not been confirmed.
        let mut in_flight = workers.len();
        let mut keys_used = workers.len();
        while in_flight > 0 {
            let (reply, now) = self.recv().await?;
            match reply {
                LockReply::Granted { id, token } => {
                    let worker = workers.get_mut(id).ok_or_else(unexpected_reply)?;
                    self.shared.record_latency(worker.lap(now));
                    self.connection.release(id, &worker.key, token);
                }
                LockReply::Released { id } => {
                    let worker = workers.get_mut(id).ok_or_else(unexpected_reply)?;
                    self.shared.record_latency(worker.lap(now));
                    self.shared.count_pair();
                    in_flight -= 1;

                    if self.shared.is_running() {
                        worker.key = self.own_key(keys_used);
                        keys_used += 1;
                        self.connection
                            .acquire(id, &worker.key, PAIR_LEASE, Wait::Forever);
                        in_flight += 1;
                    }
                }
                LockReply::Refused { .. } => in_flight -= 1,
                LockReply::Pong => return Err(unexpected_reply()),
            }
        }
        Ok(())
    }

    /// Runs `depth` workers that all use one key, and measures the time from each release to the
    /// next grant. A worker's index is the `id` of its requests.
    async fn contended_pairs(&mut self) -> Result<(), Failure> {
        let key = self.shared.key(0);
        let workers = self.depth();
        for id in 0..workers {
            self.connection.acquire(id, &key, PAIR_LEASE, Wait::Forever);
        }

        let mut grants = vec![0; workers];
        // The pairs that have started, but whose release has not been confirmed.
        let mut in_flight = workers;
        while in_flight > 0 {
            let (reply, now) = self.recv().await?;
            match reply {
                LockReply::Granted { id, token } if id < workers => {
                    self.shared.record_release_to_grant(now);
                    self.connection.release(id, &key, token);

                    // Send the next acquire together with the release. Waiting for the reply first
                    // could cost the worker its turn in the queue.
                    if self.shared.is_running() {
                        grants[id] += 1;
                        self.connection.acquire(id, &key, PAIR_LEASE, Wait::Forever);
                        in_flight += 1;
                    }
                }
                LockReply::Released { id } if id < workers => {
                    self.shared.count_pair();
                    in_flight -= 1;
                }
                LockReply::Refused { .. } => in_flight -= 1,
                _ => return Err(unexpected_reply()),
            }
        }

        self.shared.stats.borrow_mut().grants.extend(grants);
        Ok(())
    }

    /// Starts pairs on schedule, and measures each acquire from its planned start. The latency thus
    /// includes the wait for a free slot, if every connection's pipeline is full.
    async fn scheduled_pairs(&mut self, schedule: &Schedule) -> Result<(), Failure> {
        // Each slot holds the key and the planned start of a pair, and its index is the `id`.
        let mut slots = vec![(self.own_key(0), Instant::now()); self.depth()];
        let mut free: Vec<usize> = (0..slots.len()).collect();
        let mut keys_used = 0;

        // After the measurement has ended, continue until the pairs in flight are complete.
        while self.shared.is_running() || free.len() < slots.len() {
            let can_start = self.shared.is_running() && !free.is_empty();
            if can_start && let Some(planned) = schedule.take_due() {
                let id = free.pop().expect("a free slot");
                let key = self.own_key(keys_used);
                keys_used += 1;
                self.connection.acquire(id, &key, PAIR_LEASE, Wait::Forever);
                slots[id] = (key, planned);
                continue;
            }

            let (reply, now) = tokio::select! {
                biased;
                reply = self.recv() => reply?,
                () = schedule.wait(), if can_start => continue,
            };
            match reply {
                LockReply::Granted { id, token } => {
                    let (key, planned) = slots.get(id).ok_or_else(unexpected_reply)?;
                    self.shared.record_latency(now - *planned);
                    self.connection.release(id, key, token);
                }
                LockReply::Released { id } | LockReply::Refused { id, .. } if id < slots.len() => {
                    self.shared.count_pair();
                    free.push(id);
                }
                _ => return Err(unexpected_reply()),
            }
        }
        Ok(())
    }

    /// Acquires many keys, and returns their IDs and tokens. Each grant counts as a pair. Once all
    /// tasks are done, one of them ends the measurement and records the server's memory.
    pub(super) async fn hold(&mut self) -> Result<Vec<(usize, Token)>, Failure> {
        let count = self.share_of(self.shared.workload.count);
        let mut locks = Vec::new();
        let mut sent = 0;
        let mut refused = 0;
        loop {
            while sent < count.min(locks.len() + self.depth()) && self.shared.is_running() {
                self.connection
                    .acquire(sent, &self.own_key(sent), LONG_LEASE, Wait::No);
                sent += 1;
            }
            if locks.len() + refused == sent {
                break;
            }

            match self.recv().await?.0 {
                LockReply::Granted { id, token } => locks.push((id, token)),
                LockReply::Refused { .. } => refused += 1,
                _ => return Err(unexpected_reply()),
            }
            self.shared.count_pair();
        }

        if self.shared.barrier.wait().await.is_leader() {
            self.shared.stop();
            let held = self.shared.stats.borrow().pairs;
            self.shared.record_memory(held);
        }
        Ok(locks)
    }

    /// Queues many requests behind one holder, measures the server's memory, and drains the queue.
    async fn queue(&mut self) -> Result<(), Failure> {
        let key = self.shared.key(0);
        let waiters = self.shared.workload.count;
        // The extra request becomes the holder. `remaining` counts this task's unfinished pairs.
        let mut remaining = self.share_of(waiters + 1);
        for id in 0..remaining {
            self.connection.acquire(id, &key, LONG_LEASE, Wait::Forever);
        }

        // The pong confirms that the server has queued all preceding requests.
        self.connection.ping();
        let mut holder = None;
        loop {
            match self.recv().await?.0 {
                LockReply::Granted { id, token } => holder = Some((id, token)),
                LockReply::Refused { .. } => remaining -= 1,
                _ => break,
            }
        }

        self.shared.barrier.wait().await;
        // All tasks have queued their requests. The task that has the holder starts the
        // measurement, and sets off the chain of grants with its release.
        if let Some((id, token)) = holder {
            self.shared.record_memory(waiters.into());
            self.shared.start.set(Instant::now());
            self.shared.record_release_to_grant(Instant::now());
            self.connection.release(id, &key, token);
        }

        while remaining > 0 {
            match self.recv().await? {
                (LockReply::Granted { id, token }, now) => {
                    self.shared.record_release_to_grant(now);
                    self.shared.count_pair();
                    self.connection.release(id, &key, token);
                }
                (LockReply::Released { .. } | LockReply::Refused { .. }, _) => remaining -= 1,
                (LockReply::Pong, _) => return Err(unexpected_reply()),
            }
        }
        Ok(())
    }

    /// Lets many leases expire and measures how late each key's waiter is granted the lock.
    ///
    /// Each key gets two acquires: a holder with a short lease that is never released, and a waiter
    /// that queues behind it. Holders use the IDs below `count`, and each waiter's ID is that of
    /// its holder plus `count`.
    async fn expiry(&mut self) -> Result<(), Failure> {
        let count = self.share_of(self.shared.workload.count);
        // When each holder's acquire was issued, and when its grant arrived.
        let mut sent_at = Vec::new();
        let mut granted_at = vec![None; count];
        let mut holders_granted = 0;
        // A key is finished once its waiter is in `locks` or has been refused.
        let mut locks = Vec::new();
        let mut waiters_refused = 0;

        loop {
            while sent_at.len() < count.min(holders_granted + self.depth())
                && self.shared.is_running()
            {
                let id = sent_at.len();
                let key = self.own_key(id);
                sent_at.push(Instant::now());
                self.connection.acquire(id, &key, SHORT_LEASE, Wait::No);
                self.connection
                    .acquire(count + id, &key, LONG_LEASE, Wait::Forever);
            }
            if locks.len() + waiters_refused == sent_at.len() {
                break;
            }

            let (reply, now) = self.recv().await?;
            match reply {
                // A holder's grant starts the lease.
                LockReply::Granted { id, .. } if id < count => {
                    granted_at[id] = Some(now);
                    holders_granted += 1;
                }
                // A waiter's grant shows that the lease has ended.
                LockReply::Granted { id, token } => {
                    let holder = id - count;
                    locks.push((holder, token));

                    // After a refusal, this key may have had no holder and no lease to measure.
                    if self.shared.refusal.borrow().is_none() {
                        let granted = granted_at.get(holder).copied().flatten();
                        let granted = granted.ok_or_else(unexpected_reply)?;
                        self.shared.record_expiry(sent_at[holder], granted, now);
                        self.shared.count_pair();
                    }
                }
                LockReply::Refused { id, .. } if id < count => {}
                LockReply::Refused { .. } => waiters_refused += 1,
                _ => return Err(unexpected_reply()),
            }
        }

        self.shared.barrier.wait().await;
        self.shared.stop();
        self.release_all(&locks).await
    }

    async fn release_all(&mut self, locks: &[(usize, Token)]) -> Result<(), Failure> {
        for batch in locks.chunks(self.depth()) {
            for &(id, token) in batch {
                self.connection.release(id, &self.own_key(id), token);
            }
            for _ in batch {
                self.recv().await?;
            }
        }
        Ok(())
    }

    /// Returns the next reply and its arrival time. If the reply is a refusal, this also records it
    /// and stops the workload for all tasks.
    async fn recv(&mut self) -> Result<(LockReply, Instant), Failure> {
        let reply = self.connection.recv().await?;
        let now = Instant::now();
        self.shared.last_reply.set(now);

        if let LockReply::Refused { failure, .. } = &reply {
            let mut refusal = self.shared.refusal.borrow_mut();
            refusal.get_or_insert_with(|| failure.clone());
            self.shared.stop();
        }
        Ok((reply, now))
    }

    fn depth(&self) -> usize {
        self.shared.workload.depth as usize
    }

    /// This task's part of `total` items, distributed round-robin.
    fn share_of(&self, total: u32) -> usize {
        (self.index..total as usize)
            .step_by(self.shared.workload.connections as usize)
            .len()
    }

    /// A key that no other task uses.
    fn own_key(&self, id: usize) -> Key {
        let connections = self.shared.workload.connections as usize;
        self.shared.key(id * connections + self.index)
    }
}
