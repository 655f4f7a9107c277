//! Runs the journal with a real engine on a simulated disk.

mod corruption;
mod crash;
mod disk_errors;
mod golden;
mod long;
mod restart;
mod writer;

use super::format::FormatError;
use super::*;
use crate::locks::{Engine, EngineConfig, Leases, LockTable, MAX_SHORT_LEASE, Term};
use crate::log::{LogEntry, Position};
use crate::time::{Now, Time};
use fairlock_protocol::{Key, KeyRef, Millis, Token, Wait};
use std::collections::BTreeMap;

/// Long enough that no lease ends during a test that reads deadlines.
const LEASE: Millis = Millis(3_600_000);
/// Arbitrary, but late enough that recovery can subtract the age of an entry.
const START: Now = Now {
    time: Time(1 << 40),
    wall: 1000,
};

/// The number of keys that a node holds, in tests for which it does not matter.
const HELD_KEYS: u32 = 5;
/// This key and all higher ones are free in a new node, so toggling one is a grant.
const FREE_KEY: u32 = 100;

/// The time after which the journal counts a pending job as failed.
const STALL_TIMEOUT: Millis = Millis(10_000);
/// The time between a failed job and its retry.
const RETRY_DELAY: Millis = Millis(5000);

/// A compaction threshold that a few entries reach.
const COMPACTION_BYTES: u64 = 1000;
/// Enough entries to exceed [`COMPACTION_BYTES`], because each takes more than 50 bytes.
const ENTRIES_PER_COMPACTION: u32 = COMPACTION_BYTES as u32 / 50;

/// The number of random outcomes with which a power loss is tried. It only trades run time for
/// coverage.
const POWER_LOSSES: u64 = 50;

fn config(durability: Durability) -> JournalConfig {
    JournalConfig {
        durability,
        // With small chunks, even the snapshot of a few keys takes several jobs.
        chunk_bytes: 100,
        ..JournalConfig::default()
    }
}

/// Returns the part of a table that the tests compare after a recovery.
fn grants(table: &LockTable) -> BTreeMap<Token, Key> {
    table
        .grants(START.time)
        .map(|grant| (grant.token, grant.key))
        .collect()
}

/// A journal, its disk, and the engine whose records it stores.
struct Harness {
    config: JournalConfig,
    now: Now,
    /// The lease of new grants.
    lease: Millis,
    disk: MemoryDisk,
    journal: Journal,
    engine: Engine,
    /// Always increases, because every restart and replacement starts a term.
    position: Position,
    /// The grants at each position, with which a recovered table is compared.
    history: BTreeMap<Position, BTreeMap<Token, Key>>,
}

impl Harness {
    /// Returns an active node with an empty disk. No disk job has run yet.
    fn new(config: JournalConfig) -> Self {
        let recovered = recover(config.clone(), START, &FileContents::new()).unwrap();
        let mut harness = Self {
            config,
            now: START,
            lease: MAX_SHORT_LEASE,
            disk: MemoryDisk::default(),
            journal: recovered.journal,
            engine: Engine::new(EngineConfig::default(), 1),
            position: Position::default(),
            history: BTreeMap::from([(Position::default(), BTreeMap::new())]),
        };

        harness.promote();
        harness
    }

    /// Returns an idle node that holds keys `0..keys`, all of them in its snapshot.
    fn with_keys(durability: Durability, keys: u32) -> Self {
        let mut harness = Self::new(config(durability));
        for key in 0..keys {
            harness.toggle(key);
        }
        harness.settle();
        harness
    }

    /// Returns a node with term file 1 and snapshot 1, whose segment has just become too large.
    fn before_compaction(durability: Durability) -> Self {
        let mut harness = Self::new(JournalConfig {
            compaction_bytes: COMPACTION_BYTES,
            ..config(durability)
        });
        harness.journal.persist_term(1);
        harness.settle();

        // Write the entries, but poll no further job, because that would start the compaction.
        for key in 0..ENTRIES_PER_COMPACTION {
            harness.toggle(key);
        }
        let append = harness.poll_job().unwrap();
        harness.submit(append);
        harness
    }

    /// Starts the next term, which appends one entry.
    fn promote(&mut self) {
        self.position.term += 1;
        let term = Term {
            number: self.position.term,
            node: 0,
            first_counter: 0,
        };

        self.engine
            .promote(self.now.time, term, Leases::Restart, Millis(0))
            .unwrap();
        self.seal();
    }

    /// Appends the engine's pending records to the journal, as one entry.
    fn seal(&mut self) {
        self.position.index += 1;
        let entry = LogEntry {
            position: self.position,
            payload: self.engine.take_records().unwrap(),
        };

        self.history
            .insert(self.position, grants(self.engine.table()));
        self.journal.append(self.now, &entry);
    }

    /// Acquires the key if it is free, and releases it otherwise. Either appends one entry, but
    /// only a grant requests an fsync.
    fn toggle(&mut self, key: u32) {
        let now = self.now.time;
        let key = format!("key-{key}");
        let key = KeyRef::parse(key.as_bytes()).unwrap();
        let connection = self.engine.connect("client");

        if let Some(token) = self.engine.table().inspect(now, key).map(|row| row.token) {
            self.engine.release(now, connection, key, token);
        } else {
            self.engine
                .acquire(now, connection, key, self.lease, Wait::No, None);
            self.journal.request_sync(self.position.index + 1);
        }

        self.seal();
    }

    /// Installs a table from an unrelated history, possibly with a lower index.
    fn replace(&mut self, keys: u32) {
        let mut other = Self::new(config(Durability::Ephemeral));
        other.position.term = self.position.term;
        other.lease = self.lease;
        other.engine.demote();
        other.promote();
        for key in 0..keys {
            other.toggle(key);
        }

        self.engine = other.engine;
        self.position = other.position;
        self.history
            .insert(self.position, grants(self.engine.table()));
        self.journal.replace(self.position);
    }

    /// Kills and restarts the node, without promoting it. Returns the recovered position.
    fn restart(&mut self) -> Position {
        self.disk.kill();
        let recovered = recover(self.config.clone(), self.now, &self.disk.files()).unwrap();
        self.engine.install(recovered.table);
        self.journal = recovered.journal;
        self.position.index = recovered.position.index;
        recovered.position
    }

    fn poll_job(&mut self) -> Option<DiskJob> {
        self.journal.poll_job(self.now, self.engine.table())
    }

    /// Executes an inline job. A background job waits until its queue is run.
    fn submit(&mut self, job: DiskJob) {
        if let Some(completion) = self.disk.submit(job) {
            self.journal.complete(self.now, completion);
        }
    }

    /// Executes one operation of the job on `queue`, if there is one.
    fn step(&mut self, queue: DiskQueue) {
        if let Some(completion) = self.disk.step(queue) {
            self.journal.complete(self.now, completion);
        }
    }

    /// Executes the rest of the job on `queue`, if there is one.
    fn finish(&mut self, queue: DiskQueue) {
        if let Some(completion) = self.disk.finish(queue) {
            self.journal.complete(self.now, completion);
        }
    }

    /// Runs inline jobs and those of `queues` until none is left. The other background queues
    /// receive their jobs, but are stalled.
    fn run(&mut self, queues: &[DiskQueue]) {
        loop {
            while let Some(job) = self.poll_job() {
                self.submit(job);
            }

            let Some(&queue) = queues.iter().find(|queue| self.disk.is_busy(**queue)) else {
                return;
            };
            self.finish(queue);
        }
    }

    /// Runs until there is no more work on any queue.
    fn settle(&mut self) {
        self.run(&DiskQueue::BACKGROUND);
    }

    /// Advances to the journal's timeout, and returns how far away that was. The journal notices
    /// the timeout when it is next polled.
    fn expire_timer(&mut self) -> Millis {
        let before = self.now.time;
        self.now.time = self.journal.poll_timeout().unwrap();
        self.now.time.since(before)
    }

    /// Recovers `files`, and checks that the table is the one that existed at that position.
    fn recover(&self, files: &FileContents) -> Result<Position, RecoveryError> {
        let recovered = recover(self.config.clone(), self.now, files)?;
        assert_eq!(grants(&recovered.table), self.history[&recovered.position]);
        Ok(recovered.position)
    }

    /// Returns the position that the node would recover if it were killed now.
    fn after_kill(&self) -> Position {
        self.recover(&self.disk.files()).unwrap()
    }

    /// Returns the position that the node would recover after a power loss now.
    fn after_power_loss(&self, seed: u64) -> Position {
        self.recover(&self.files_after_power_loss(seed)).unwrap()
    }

    /// Returns the files that a power loss now would leave. `seed` decides which writes are lost.
    fn files_after_power_loss(&self, seed: u64) -> FileContents {
        let mut disk = self.disk.clone();
        disk.power_loss(seed);
        disk.files()
    }

    /// Returns the term that the node would recover from `files`.
    fn recover_term(&self, files: &FileContents) -> Option<u32> {
        recover(self.config.clone(), self.now, files).unwrap().term
    }
}
