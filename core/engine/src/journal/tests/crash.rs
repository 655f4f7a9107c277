//! SIGKILL and power loss in random workloads, and during compaction, startup and term writes.

use super::*;
use fastrand::Rng;

const STEPS: usize = 400;

fn run_all(durability: Durability, faults: &[Fault]) {
    for seed in fairlock_test_seeds::seeds(0..30) {
        println!("FAIRLOCK_SEED={seed}");
        Workload::new(durability, seed).run(faults);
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
    /// Whether the current failure has outlasted every grant, so that none has to survive.
    grants_ended: bool,
}

impl Workload {
    fn new(durability: Durability, seed: u64) -> Self {
        Self {
            node: Harness::new(JournalConfig {
                compaction_bytes: 400,
                ..config(durability)
            }),
            rng: Rng::with_seed(seed),
            written: Position::default(),
            synced: Position::default(),
            may_be_empty: false,
            grants_ended: false,
        }
    }

    fn run(mut self, faults: &[Fault]) {
        for _ in 0..STEPS {
            self.step(faults);
            while let Some(job) = self.node.poll_job() {
                self.run_job(job);
            }
            self.acknowledge();

            self.check_kill(self.node.after_kill());
            assert!(self.node.after_power_loss(self.rng.u64(..)) >= self.synced);
        }

        // The journal recovers once the faults end.
        let mut node = self.node;
        node.disk.set_fault(None);
        node.settle();
        if node.journal.poll_timeout().is_some() {
            node.expire_timer();
            node.settle();
        }
        assert!(node.journal.is_healthy());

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
        let discards_journal = matches!(
            job.operations[..],
            [FileOperation::Rename(_, FileId::Discarded(_))]
        );
        if self.node.journal.rejects_grants() && discards_journal {
            assert_eq!(self.node.engine.table().held(), 0);
            self.grants_ended = true;
            self.acknowledge();
        }

        let mut torn = self.node.disk.clone();
        torn.kill_during(job.clone(), self.rng.u64(..));
        self.may_be_empty |= self.node.journal.is_failed();
        self.check_kill(self.node.recover(&torn.files()).unwrap());

        self.node.submit(job);
        self.acknowledge();
    }

    /// Performs one random action. The ranges are percentages.
    fn step(&mut self, faults: &[Fault]) {
        let node = &mut self.node;
        let rng = &mut self.rng;

        match rng.u8(..100) {
            0 => node.replace(rng.u32(..8)),
            1 | 2 => {
                if rng.bool() {
                    node.disk.power_loss(rng.u64(..));
                }
                self.written = self.written.min(node.restart());
                node.promote();
            }
            3 => node.disk.set_fault(rng.choice(faults).copied()),
            4..=8 => node.disk.set_fault(None),
            // This exceeds the journal's retry delay of 5 s.
            9..=12 => node.now.time = node.now.time.after(Millis(6000)),
            13..=35 => node.toggle(rng.u32(..12)),
            _ => {
                let queue = if rng.u8(..3) == 0 {
                    DiskQueue::Sync
                } else {
                    DiskQueue::Snapshot
                };
                if let Some(completion) = node.disk.step(queue) {
                    node.journal.complete(node.now, completion);
                }
            }
        }
    }

    /// Updates the positions that must survive, as if every reply that the journal allows had been
    /// sent.
    fn acknowledge(&mut self) {
        let node = &self.node;
        let at = |index| {
            let position = Position {
                index,
                ..node.position
            };
            node.history.contains_key(&position).then_some(position)
        };

        self.grants_ended &= node.journal.is_failed();
        if self.grants_ended {
            self.synced = Position::default();
        } else if node.journal.durability() == Durability::Fsync {
            self.synced = at(node.journal.synced_index()).unwrap_or(self.synced);
        }

        if node.journal.rejects_grants() {
            self.written = self.synced;
        } else if let Some(position) = at(node.journal.written_index()) {
            self.written = position;
            self.may_be_empty = node.journal.is_failed();
        }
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
            recovered >= written || discarded,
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
fn outdated_journal_is_never_recovered() {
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
    for durability in [Durability::Write, Durability::Fsync] {
        let mut node = Harness::before_compaction(durability);
        let compacted = node.position.index;
        let mut keys = (0..12).cycle();

        // Each round advances the compaction by one file operation per queue.
        loop {
            node.run(&[]);
            let is_replaced = !node.disk.files().contains_key(&FileId::Segment(1));
            let required = match durability {
                Durability::Fsync => node.journal.synced_index(),
                _ if is_replaced => compacted,
                _ => 0,
            };

            for seed in 0..200 {
                let mut disk = node.disk.clone();
                disk.power_loss(seed);
                let files = disk.files();
                assert!(node.recover(&files).unwrap().index >= required);
                // The next term, and with it every new token, exceeds this one.
                let recovered = recover(node.config.clone(), START, &files).unwrap();
                assert_eq!(recovered.term, Some(1));
            }
            if is_replaced {
                break;
            }

            // The snapshot overlaps these entries.
            node.toggle(keys.next().unwrap());
            node.run(&[]);
            for queue in [DiskQueue::Sync, DiskQueue::Snapshot] {
                if let Some(completion) = node.disk.step(queue) {
                    node.journal.complete(node.now, completion);
                }
            }
        }
    }
}

/// A node in a crash loop must neither fill its disk nor lose an fsynced grant.
#[test]
fn interrupted_starts_leave_few_snapshots() {
    for durability in [Durability::Write, Durability::Fsync] {
        let mut node = Harness::with_keys(durability, 5);
        let mut synced = node.position;

        // The cycles of five and of seven starts below repeat together after 35.
        for start in 0..35 {
            assert_eq!(node.restart(), node.position);
            node.promote();
            node.toggle(100 + start);
            node.run(&[]);

            // Every fifth start is that of a standby, which receives a new table.
            let is_standby = start % 5 == 4;
            if is_standby {
                node.replace(4);
            }

            // Each start is killed at another point, and always before its snapshot's rename.
            let operations = if is_standby { 10 } else { start % 7 * 2 };
            for _ in 0..operations {
                node.run(&[]);
                if let Some(completion) = node.disk.step(DiskQueue::Sync) {
                    node.journal.complete(node.now, completion);
                }

                // Such a grant depends on the temporary snapshot of an earlier start.
                if durability == Durability::Fsync
                    && node.journal.synced_index() == node.position.index
                {
                    synced = node.position;
                }
                assert!((0..20).all(|seed| node.after_power_loss(seed) >= synced));
            }

            node.run(&[DiskQueue::Snapshot]);
            // Without pruning, every start would leave one more temporary snapshot.
            let files = node.disk.files().into_keys();
            let snapshots = files.filter(|file| !matches!(file, FileId::Segment(_)));
            assert!(snapshots.count() <= 3);
        }
    }
}

/// Pruning removes the temporary snapshots of interrupted starts. Its fsyncs must not run inline,
/// and replies must not wait for them.
#[test]
fn pruning_snapshots_delays_no_reply() {
    let mut node = Harness::with_keys(Durability::Write, 5);
    let mut pruned = false;

    // Each start leaves a temporary snapshot, which a later one prunes.
    for start in 0..4 {
        node.restart();
        node.promote();
        node.toggle(100 + start);

        while let Some(job) = node.poll_job() {
            let is_fsync = |operation: &_| matches!(operation, FileOperation::Sync(_));
            assert!(job.queue != DiskQueue::Inline || !job.operations.iter().any(is_fsync));

            // Pruning begins with an fsync of the recovered snapshot.
            pruned |= matches!(
                job.operations[..],
                [FileOperation::Sync(FileId::TempSnapshot(_))]
            );
            node.submit(job);
        }

        assert_eq!(node.journal.written_index(), node.position.index);
        node.run(&[DiskQueue::Snapshot]);
    }
    assert!(pruned);
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn term_write_is_atomic_and_durable() {
    let mut node = Harness::with_keys(Durability::Write, 0);
    node.journal.persist_term(7);
    node.settle();

    node.journal.persist_term(8);
    node.run(&[]);
    assert!(node.disk.is_busy(DiskQueue::Term));

    // A power loss leaves either term, and the new one once its write is complete.
    while node.disk.is_busy(DiskQueue::Term) {
        let done = node.disk.step(DiskQueue::Term).is_some();
        for seed in 0..50 {
            let mut disk = node.disk.clone();
            disk.power_loss(seed);
            let recovered = recover(node.config.clone(), START, &disk.files()).unwrap();
            let term = recovered.term;
            assert!(term == Some(8) || (term == Some(7) && !done), "{term:?}");
        }
    }
}

#[test]
fn pruning_that_times_out_and_then_fails_is_one_failure() {
    let mut node = Harness::with_keys(Durability::Fsync, 5);
    // Interrupted starts leave temporary snapshots to prune.
    for _ in 0..3 {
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
    node.journal.complete(node.now, completion);
    assert_eq!(node.journal.errors(), 1);
}
