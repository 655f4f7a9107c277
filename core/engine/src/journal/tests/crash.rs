//! SIGKILL and power loss in random workloads, and during compaction, startup and term writes.

use super::*;
use fastrand::Rng;

// The size of the random tests, which only trades run time for coverage.
const WORKLOADS: u64 = 30;
const STEPS: usize = 400;

/// The number of keys that a workload toggles. They are few, so that releases are frequent too.
const KEYS: u32 = 12;
/// The first interrupted start that prunes. It recovers the temporary snapshot of the second start,
/// and finds that of the first.
const FIRST_PRUNING_START: u32 = 3;

/// Runs the random workloads, on a disk that suffers any of `faults` from time to time.
fn run_all(durability: Durability, faults: &[Fault]) {
    for seed in fairlock_test_seeds::seeds(0..WORKLOADS) {
        println!("FAIRLOCK_SEED={seed}");
        for lease in [MAX_SHORT_LEASE, LEASE] {
            Workload::new(durability, lease, seed).run(faults);
        }
    }
}

/// A random sequence of operations, and the replies that clients have received for them.
struct Workload {
    node: Harness,
    rng: Rng,
    /// Replies up to this position must survive SIGKILL.
    written: Position,
    /// Grants up to this position must survive power loss.
    synced: Position,
    /// Whether the journal may have been discarded since it was last up to date.
    may_be_empty: bool,
    /// Whether it may have been kept for a long grant instead, although it is outdated.
    may_be_outdated: bool,
    /// Whether the current failure has outlasted every grant, so that none has to survive.
    grants_ended: bool,
}

impl Workload {
    fn new(durability: Durability, lease: Millis, seed: u64) -> Self {
        let mut node = Harness::new(JournalConfig {
            // A handful of entries reach this, so a workload has many compactions.
            compaction_bytes: 400,
            ..config(durability)
        });
        node.lease = lease;

        Self {
            node,
            rng: Rng::with_seed(seed),
            written: Position::default(),
            synced: Position::default(),
            may_be_empty: false,
            may_be_outdated: false,
            grants_ended: false,
        }
    }

    /// Runs the workload, and checks after every step what a crash at that moment would leave.
    fn run(mut self, faults: &[Fault]) {
        for _ in 0..STEPS {
            let errors_before = self.node.journal.errors();
            let time_before = self.node.now.time;

            self.step(faults);
            while let Some(job) = self.node.poll_job() {
                self.run_job(job);
            }
            self.acknowledge();

            // A working disk causes no error but a timeout. A restart resets the count.
            if faults.is_empty() && self.node.now.time == time_before {
                assert!(self.node.journal.errors() <= errors_before);
            }

            self.check_kill(self.node.after_kill());
            let seed = self.rng.u64(..);
            assert!(self.node.after_power_loss(seed) >= self.synced);
        }

        // The journal recovers once the faults end.
        let mut node = self.node;
        node.disk.set_fault(None);
        node.settle();
        while node.journal.poll_timeout().is_some() {
            node.expire_timer();
            node.settle();
        }
        assert!(node.journal.is_healthy());

        // Long grants have become durable, although no reply has waited for that.
        if node.lease == LEASE {
            let recovered = node.after_power_loss(self.rng.u64(..));
            assert_eq!(node.history[&recovered], node.history[&node.position]);
        }

        // A graceful shutdown makes everything durable, so the seed of the power loss is arbitrary.
        node.journal.close();
        node.settle();
        assert!(node.journal.is_closed());
        assert_eq!(node.after_power_loss(0), node.position);
        if faults.is_empty() {
            // One snapshot and one segment are left.
            assert_eq!(node.disk.files().len(), 2);
        }
    }

    /// Checks recovery from a kill in the middle of `job`, and then submits it.
    fn run_job(&mut self, job: DiskJob) {
        // A node that rejects grants may discard its journal only once no key is held. The earlier
        // grants then no longer have to survive.
        let discards_journal = matches!(
            job.operations[..],
            [FileOperation::Rename(_, FileId::Discarded(_))]
        );
        if self.node.journal.rejects_grants() && discards_journal {
            assert_eq!(self.node.engine.table().held(), 0);
            self.grants_ended = true;
            self.acknowledge();
        }
        self.may_be_empty |= self.node.journal.is_failed();

        let mut torn = self.node.disk.clone();
        torn.kill_during(job.clone(), self.rng.u64(..));
        let recovered = self.node.recover(&torn.files()).unwrap();
        self.check_kill(recovered);

        self.node.submit(job);
        self.acknowledge();
    }

    /// Performs one random action. The ranges are percentages. Most steps advance the disk, because
    /// a snapshot takes many operations.
    fn step(&mut self, faults: &[Fault]) {
        /// A replacement has fewer keys than this.
        const REPLACEMENT_KEYS: u32 = 8;
        /// One such wait ends a retry delay, and two exceed [`STALL_TIMEOUT`].
        const WAIT: Millis = Millis(RETRY_DELAY.0 + 1000);

        let node = &mut self.node;
        let rng = &mut self.rng;

        match rng.u8(..100) {
            0 => node.replace(rng.u32(..REPLACEMENT_KEYS)),
            1 | 2 => {
                let loses_power = rng.bool();
                if loses_power {
                    node.disk.power_loss(rng.u64(..));
                }

                // The crash may have lost entries, which no later recovery can bring back.
                let recovered = node.restart();
                self.written = self.written.min(recovered);
                node.promote();
            }
            3 => node.disk.set_fault(rng.choice(faults).copied()),
            4..=8 => node.disk.set_fault(None),
            9..=12 => node.now.time = node.now.time.after(WAIT),
            13..=35 => node.toggle(rng.u32(..KEYS)),
            // The snapshot queue advances twice as often as the sync queue.
            _ => match rng.u8(..3) {
                0 => node.step(DiskQueue::Sync),
                _ => node.step(DiskQueue::Snapshot),
            },
        }
    }

    /// Updates the positions that must survive, as if every reply that the journal allows had been
    /// sent.
    fn acknowledge(&mut self) {
        let journal = &self.node.journal;

        // The end of a failure makes grants possible again.
        if !journal.is_failed() {
            self.grants_ended = false;
        }

        if self.grants_ended {
            self.synced = Position::default();
        } else if journal.durability() == Durability::Fsync
            && let Some(position) = self.position_in_term(journal.synced_index())
        {
            self.synced = position;
        }

        // A node that rejects grants keeps only what it has fsynced.
        if journal.rejects_grants() {
            self.written = self.synced;
        } else if let Some(position) = self.position_in_term(journal.written_index()) {
            self.written = position;
            self.may_be_empty = journal.is_failed();

            let has_long_grant = self.node.engine.table().long_grants().held > 0;
            self.may_be_outdated = journal.exposure() == Exposure::Restart && has_long_grant;
        }
    }

    /// Returns the position of the entry at `index`, or `None` if the current term has none there.
    fn position_in_term(&self, index: u64) -> Option<Position> {
        let position = Position {
            index,
            ..self.node.position
        };
        self.node
            .history
            .contains_key(&position)
            .then_some(position)
    }

    /// Checks that a recovery after SIGKILL has lost nothing that was acknowledged.
    fn check_kill(&self, recovered: Position) {
        let discarded = self.may_be_empty && recovered == Position::default();
        let written = if self.node.journal.rejects_grants() {
            self.synced
        } else {
            self.written
        };

        assert!(recovered >= self.synced);
        assert!(
            recovered >= written || discarded || self.may_be_outdated,
            "{recovered:?} < {written:?}"
        );
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn written_entries_survive_kill() {
    run_all(Durability::Write, &[]);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn synced_entries_survive_power_loss() {
    run_all(Durability::Fsync, &[]);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn outdated_journal_is_kept_only_for_long_grants() {
    // `Fault::ReadOnly` is left out, because it prevents the discard of an outdated journal.
    run_all(Durability::Write, &[Fault::Full, Fault::SyncFails]);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn synced_entries_survive_disk_errors() {
    run_all(
        Durability::Fsync,
        &[Fault::Full, Fault::SyncFails, Fault::ReadOnly],
    );
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn compaction_survives_power_loss_at_every_step() {
    /// A compaction has many unsynced files and renames at once, and so more possible outcomes.
    const SEEDS: u64 = 4 * POWER_LOSSES;

    for durability in [Durability::Write, Durability::Fsync] {
        let mut node = Harness::before_compaction(durability);
        let compacted = node.position.index;

        // Each round advances the compaction by one file operation per queue.
        for key in (0..KEYS).cycle() {
            node.run(&[]);

            // Even without fsyncs of grants, the old segment's entries must be durable by the time
            // it is removed.
            let is_replaced = !node.disk.files().contains_key(&FileId::Segment(1));
            let required = match durability {
                Durability::Fsync => node.journal.synced_index(),
                _ if is_replaced => compacted,
                _ => 0,
            };

            for seed in 0..SEEDS {
                let files = node.files_after_power_loss(seed);
                let recovered = node.recover(&files).unwrap();
                assert!(recovered.index >= required);

                // The term that `before_compaction` stored survives, so that the next term, and
                // with it every new token, exceeds it.
                assert_eq!(node.recover_term(&files), Some(1));
            }
            if is_replaced {
                break;
            }

            // The snapshot overlaps these entries.
            node.toggle(key);
            node.run(&[]);
            node.step(DiskQueue::Sync);
            node.step(DiskQueue::Snapshot);
        }
    }
}

/// A node in a crash loop must neither fill its disk nor lose an fsynced grant.
#[test]
fn interrupted_starts_leave_few_snapshots() {
    /// Every so many starts, one is that of a standby, which receives a new table.
    const STANDBY_PERIOD: u32 = 5;
    /// Enough operations on the sync queue for a standby to finish its pruning.
    const STANDBY_OPERATIONS: u32 = 10;
    /// The other starts take turns to run this many operations on the sync queue before the kill.
    const OPERATIONS: [u32; 7] = [0, 2, 4, 6, 8, 10, 12];
    /// Both cycles repeat together after this many starts.
    const STARTS: u32 = STANDBY_PERIOD * OPERATIONS.len() as u32;
    /// The durable snapshot, the temporary one that a start recovers, and the one that it writes.
    const MAX_SNAPSHOTS: usize = 3;
    /// Fewer than [`POWER_LOSSES`], because they are tried after every operation.
    const SEEDS: u64 = 20;

    for durability in [Durability::Write, Durability::Fsync] {
        let mut node = Harness::with_keys(durability, HELD_KEYS);
        let mut synced = node.position;

        for start in 0..STARTS {
            // Each start recovers everything, and grants another key.
            let recovered = node.restart();
            assert_eq!(recovered, node.position);
            node.promote();
            node.toggle(FREE_KEY + start);
            node.run(&[]);

            let is_standby = (start + 1).is_multiple_of(STANDBY_PERIOD);
            if is_standby {
                node.replace(HELD_KEYS);
            }

            let operations = if is_standby {
                STANDBY_OPERATIONS
            } else {
                OPERATIONS[start as usize % OPERATIONS.len()]
            };
            for _ in 0..operations {
                node.run(&[]);
                node.step(DiskQueue::Sync);

                // A grant that is synced now depends on the temporary snapshot of an earlier start.
                let is_synced = node.journal.synced_index() == node.position.index;
                if durability == Durability::Fsync && is_synced {
                    synced = node.position;
                }
                for seed in 0..SEEDS {
                    assert!(node.after_power_loss(seed) >= synced, "seed {seed}");
                }
            }

            // The snapshot is never renamed, because the fsync that must come first is stalled.
            node.run(&[DiskQueue::Snapshot]);
            let files = node.disk.files().into_keys();
            let snapshots = files.filter(|file| !matches!(file, FileId::Segment(_)));
            assert!(snapshots.count() <= MAX_SNAPSHOTS);
        }
    }
}

/// Pruning removes the temporary snapshots of interrupted starts. Its fsyncs must not run inline,
/// and replies must not wait for them.
#[test]
fn pruning_snapshots_delays_no_reply() {
    let mut node = Harness::with_keys(Durability::Write, HELD_KEYS);
    let mut pruned = false;

    // Each start leaves a temporary snapshot. The last two starts have one to prune.
    for start in 1..=FIRST_PRUNING_START + 1 {
        node.restart();
        node.promote();
        node.toggle(FREE_KEY + start);

        while let Some(job) = node.poll_job() {
            let is_fsync = |operation: &_| matches!(operation, FileOperation::Sync(_));
            if job.operations.iter().any(is_fsync) {
                assert_ne!(job.queue, DiskQueue::Inline);
            }

            // Pruning begins with an fsync of the recovered snapshot.
            if let [FileOperation::Sync(FileId::TempSnapshot(_))] = job.operations[..] {
                pruned = true;
            }
            node.submit(job);
        }

        // The grant counts as written, although no background job has run.
        assert_eq!(node.journal.written_index(), node.position.index);
        node.run(&[DiskQueue::Snapshot]);
    }
    assert!(pruned);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn term_write_is_atomic_and_durable() {
    const OLD: u32 = 7;
    const NEW: u32 = 8;

    let mut node = Harness::with_keys(Durability::Write, 0);
    node.journal.persist_term(OLD);
    node.settle();

    node.journal.persist_term(NEW);
    node.run(&[]);
    assert!(node.disk.is_busy(DiskQueue::Term));

    // A power loss leaves either term, and the new one once its write is complete.
    while node.disk.is_busy(DiskQueue::Term) {
        node.step(DiskQueue::Term);
        let done = !node.disk.is_busy(DiskQueue::Term);
        for seed in 0..POWER_LOSSES {
            let files = node.files_after_power_loss(seed);
            let term = node.recover_term(&files);
            assert!(
                term == Some(NEW) || (term == Some(OLD) && !done),
                "{term:?}"
            );
        }
    }
}

#[test]
fn pruning_that_times_out_and_then_fails_is_one_failure() {
    let mut node = Harness::with_keys(Durability::Fsync, HELD_KEYS);
    // Interrupted starts leave temporary snapshots to prune.
    for _ in 0..FIRST_PRUNING_START {
        node.restart();
        node.promote();
        node.run(&[DiskQueue::Snapshot]);
    }

    // The pruning job times out.
    node.expire_timer();
    node.run(&[]);
    assert_eq!(node.journal.errors(), 1);

    // Its late error is not counted again.
    node.disk.set_fault(Some(Fault::SyncFails));
    let completion = node.disk.finish(DiskQueue::Sync).unwrap();
    assert!(completion.result.is_err());
    node.journal.complete(node.now, completion);
    assert_eq!(node.journal.errors(), 1);
}
