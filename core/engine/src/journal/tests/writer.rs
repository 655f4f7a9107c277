//! When the journal reports progress, and how it handles errors and stalls.

use super::*;

/// The time after which the journal counts a pending job as failed.
const STALL_TIMEOUT: Millis = Millis(10_000);
/// The time between a failed job and its retry.
const RETRY_DELAY: Millis = Millis(5000);

/// An empty table needs no snapshot, so replies wait only for the inline write of the segment.
#[test]
fn first_start_needs_no_background_work() {
    let mut node = Harness::new(config(Durability::Write));
    node.toggle(0);
    assert_eq!(node.journal.written_index(), 0);

    node.run(&[]);
    assert_eq!(node.journal.synced_index(), node.position.index);
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn entries_share_one_write() {
    let mut node = Harness::with_keys(Durability::Write, 0);
    (0..10).for_each(|key| node.toggle(key));

    let job = node.poll_job().unwrap();
    assert!(matches!(job.operations[..], [FileOperation::Append(..)]));

    node.submit(job);
    assert_eq!(node.journal.written_index(), node.position.index);
    assert_eq!(node.poll_job(), None);
}

#[test]
fn replacement_needs_no_fsync() {
    let mut node = Harness::with_keys(Durability::Write, 20);
    let old = node.position;

    // The old table is recovered until the new snapshot is written.
    node.replace(10);
    node.run(&[]);
    assert_eq!(node.journal.written_index(), 0);
    assert_eq!(node.after_kill(), old);

    node.run(&[DiskQueue::Snapshot]);
    assert_eq!(node.journal.written_index(), node.position.index);
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn compaction_bounds_disk_usage() {
    const COMPACTION_BYTES: usize = 1000;

    let mut node = Harness::new(JournalConfig {
        compaction_bytes: COMPACTION_BYTES as u64,
        ..config(Durability::Write)
    });

    // Each entry takes more than 50 bytes, so these would otherwise take over 25,000.
    for step in 0..500 {
        node.toggle(step % 5);
        node.settle();
        let bytes: usize = node.disk.files().values().map(Vec::len).sum();
        assert!(bytes < 2 * COMPACTION_BYTES);
    }
}

/// Restarts a node, and returns how long its first grant takes if every fsync takes 4 s.
fn first_grant_on_slow_disk(interrupted_starts: usize) -> Millis {
    let mut node = Harness::with_keys(Durability::Fsync, 5);
    for _ in 0..=interrupted_starts {
        node.restart();
        node.run(&[]);
    }

    let started = node.now.time;
    node.promote();
    node.journal.request_sync(node.position.index);
    node.run(&[]);
    while node.journal.synced_index() < node.position.index {
        node.now.time = node.now.time.after(Millis(4_000));
        if let Some(completion) = node.disk.step(DiskQueue::Sync) {
            node.journal.complete(node.now, completion);
        }
        node.run(&[]);
        assert!(node.journal.is_healthy());
    }

    for seed in 0..20 {
        assert_eq!(node.after_power_loss(seed), node.position);
    }
    node.now.time.since(started)
}

/// The journal stays healthy although the grant waits for longer than one job may take.
#[test]
fn slow_fsyncs_do_not_add_up_to_a_stall() {
    assert!(first_grant_on_slow_disk(0) > STALL_TIMEOUT);
}

#[test]
fn interrupted_starts_add_no_fsyncs() {
    assert_eq!(first_grant_on_slow_disk(5), first_grant_on_slow_disk(0));
}

#[test]
fn failed_compaction_keeps_the_journal() {
    let mut node = Harness::with_keys(Durability::Fsync, 5);
    node.restart();
    node.run(&[]);

    // The disk is full while the compaction that follows the restart writes its snapshot.
    node.disk.set_fault(Some(Fault::Full));
    node.settle();
    node.disk.set_fault(None);

    // New entries still become durable.
    node.promote();
    node.toggle(9);
    node.settle();
    assert_eq!(node.journal.errors(), 1);
    assert!(node.journal.is_healthy());
    assert_eq!(node.after_power_loss(0), node.position);
}

#[test]
fn write_error_discards_the_journal_until_retry() {
    let mut node = Harness::with_keys(Durability::Write, 5);

    // The node keeps granting, and removes the files that lack the new grant.
    node.disk.set_fault(Some(Fault::Full));
    node.toggle(9);
    node.settle();
    assert!(node.journal.is_failed());
    assert!(!node.journal.rejects_grants());
    assert_eq!(node.journal.synced_index(), node.position.index);
    assert!(node.disk.files().is_empty());

    // The retry writes the whole table again.
    node.disk.set_fault(None);
    assert_eq!(node.expire_timer(), RETRY_DELAY);
    node.settle();
    assert!(node.journal.is_healthy());
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn persistent_errors_block_no_replies_and_leak_no_files() {
    for durability in [Durability::Write, Durability::Fsync] {
        for fault in [Fault::Full, Fault::ReadOnly, Fault::SyncFails] {
            let mut node = Harness::with_keys(durability, 5);
            node.disk.set_fault(Some(fault));
            node.replace(5);

            for key in 0..20 {
                node.toggle(key);
                node.settle();
                assert_eq!(
                    node.journal.rejects_grants(),
                    durability == Durability::Fsync
                );
                assert_eq!(node.journal.written_index(), node.position.index);
                // Each retry creates files, but their number does not grow with the retries.
                assert!(node.disk.files().len() <= 4);
                node.expire_timer();
            }
        }
    }
}

#[test]
fn node_that_rejects_grants_frees_its_journal_once_no_key_is_held() {
    let mut node = Harness::with_keys(Durability::Fsync, 1);
    let acknowledged = node.position;
    node.disk.set_fault(Some(Fault::Full));

    // While the first key is held, failed retries keep the journal that has its grant.
    for _ in 0..2 {
        node.toggle(9);
        node.settle();
        node.expire_timer();
        node.settle();
        assert_eq!(node.after_power_loss(0), acknowledged);
    }

    // Its release lets the node discard the journal.
    node.toggle(0);
    node.settle();
    assert!(node.journal.rejects_grants());
    // Only the torn header from the last retry is left.
    assert_eq!(node.disk.files().len(), 1);
    assert_eq!(node.after_kill(), Position::default());

    // Once the disk has space, the next retry succeeds.
    node.disk.set_fault(None);
    node.expire_timer();
    node.settle();
    assert!(node.journal.is_healthy());
    assert_eq!(node.after_power_loss(0), node.position);
}

/// The journal is discarded to free its space only after a retry has failed too.
#[test]
fn transient_error_keeps_the_journal_of_an_empty_table() {
    let mut node = Harness::with_keys(Durability::Fsync, 1);
    let acknowledged = node.position;
    node.disk.set_fault(Some(Fault::Full));
    node.toggle(0);

    node.settle();
    assert!(node.journal.rejects_grants());
    assert_eq!(node.after_kill(), acknowledged);
}

/// The table has not changed since the start, so the files are not outdated.
#[test]
fn start_on_full_disk_keeps_the_journal() {
    let mut node = Harness::with_keys(Durability::Write, 5);
    node.disk.set_fault(Some(Fault::Full));
    node.restart();
    node.settle();
    assert!(node.journal.is_failed());
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn stalled_fsync_rejects_grants_until_it_ends() {
    let mut node = Harness::with_keys(Durability::Fsync, 5);

    // The grant's fsync times out, so the grant is not reported as synced.
    node.toggle(9);
    node.run(&[]);
    assert_eq!(node.expire_timer(), STALL_TIMEOUT);
    node.run(&[]);
    assert!(node.journal.rejects_grants());
    assert_eq!(node.journal.synced_index(), node.position.index - 1);

    // The retry starts as soon as the fsync ends, without a delay.
    node.settle();
    assert!(node.journal.is_healthy());
    assert_eq!(node.journal.synced_index(), node.position.index);
}

#[test]
fn close_gives_up_on_stalled_fsync() {
    let mut node = Harness::with_keys(Durability::Write, 5);
    node.toggle(9);
    node.journal.close();
    node.run(&[]);
    assert!(!node.journal.is_closed());

    node.expire_timer();
    node.run(&[]);
    assert!(node.journal.is_closed());
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn failed_close_keeps_what_a_kill_keeps() {
    for durability in [Durability::Write, Durability::Fsync] {
        for fault in [None, Some(Fault::SyncFails)] {
            let mut node = Harness::with_keys(durability, 5);

            // The node closes while the snapshot of a new table is written, but not yet fsynced.
            node.replace(3);
            node.run(&[DiskQueue::Snapshot]);
            node.toggle(9);
            node.journal.close();
            node.run(&[]);
            assert_eq!(node.after_kill(), node.position);

            // The final fsync either fails or stalls.
            node.disk.set_fault(fault);
            if fault.is_none() {
                node.expire_timer();
            }
            node.settle();
            assert!(node.journal.is_failed());
            assert!(node.journal.is_closed());
            assert_eq!(node.after_kill(), node.position);
        }
    }
}

#[test]
fn term_write_bypasses_stalled_snapshot_and_never_decreases() {
    let mut node = Harness::new(config(Durability::Fsync));

    // The first snapshot stalls, because only the term queue runs. A request for a lower term
    // succeeds too.
    for term in [9, 4] {
        node.journal.persist_term(term);
        node.run(&[]);
        assert_eq!(node.journal.poll_term(), None);
        node.run(&[DiskQueue::Term]);
        assert_eq!(node.journal.poll_term(), Some((term, Ok(()))));
    }

    // A request for the stored term is written again, so it detects a failed disk.
    node.disk.set_fault(Some(Fault::Full));
    node.journal.persist_term(9);
    node.run(&[DiskQueue::Term]);
    assert!(matches!(node.journal.poll_term(), Some((9, Err(_)))));

    // Neither the lower term nor the failed write has changed the file.
    let recovered = recover(node.config, START, &node.disk.files()).unwrap();
    assert_eq!(recovered.term, Some(9));
}

#[test]
fn ephemeral_node_emits_no_jobs() {
    let mut node = Harness::new(config(Durability::Ephemeral));
    node.replace(3);
    node.toggle(0);
    node.journal.persist_term(5);

    assert_eq!(node.poll_job(), None);
    assert_eq!(node.journal.poll_term(), Some((5, Ok(()))));
    assert_eq!(node.journal.synced_index(), node.position.index);
}

#[test]
fn entry_appended_during_a_write_is_not_reported_as_written() {
    let mut node = Harness::with_keys(Durability::Write, 0);
    node.toggle(0);
    let job = node.poll_job().unwrap();
    let written = node.position;

    node.toggle(1);
    node.submit(job);
    assert_eq!(node.journal.written_index(), written.index);

    node.run(&[]);
    assert_eq!(node.journal.written_index(), node.position.index);
}

#[test]
fn entries_appended_during_inline_jobs_are_recovered() {
    for replaced in [false, true] {
        let mut node = Harness::new(JournalConfig {
            // Compact as often as possible, so that some of the inline jobs create a segment.
            compaction_bytes: 1,
            ..config(Durability::Write)
        });
        node.settle();
        if replaced {
            node.replace(3);
        }

        // The second entry of each round arrives between the start and the end of an inline job.
        for key in 0..20 {
            node.toggle(key);
            let job = node.poll_job().unwrap();
            assert_eq!(job.queue, DiskQueue::Inline);
            node.toggle(100 + key);
            node.submit(job);
            node.settle();
            assert_eq!(node.after_kill(), node.position);
        }
    }
}

/// The snapshot replaces the old segment, and no reply waits for an fsync, so it would be wasted.
#[test]
fn compaction_does_not_fsync_the_segment_that_it_deletes() {
    let mut node = Harness::before_compaction(Durability::Write);

    // Run the compaction to its end, and collect the files that it fsyncs.
    let mut synced = Vec::new();
    while let Some(job) = node.poll_job() {
        for operation in &job.operations {
            if let FileOperation::Sync(file) = operation {
                synced.push(*file);
            }
        }

        let queue = job.queue;
        node.submit(job);
        if let Some(completion) = node.disk.finish(queue) {
            node.journal.complete(node.now, completion);
        }
    }

    assert_eq!(synced, [FileId::Segment(2), FileId::TempSnapshot(2)]);
    assert_eq!(node.after_power_loss(0), node.position);
}

#[test]
fn close_during_a_compaction_fsyncs_both_segments() {
    let mut node = Harness::before_compaction(Durability::Write);

    // The compaction stops before the snapshot's rename, so recovery needs the old segment.
    node.run(&[DiskQueue::Snapshot]);
    node.toggle(0);
    node.run(&[DiskQueue::Sync]);

    node.journal.close();
    node.run(&[DiskQueue::Sync]);
    assert!(node.journal.is_closed());
    for seed in 0..50 {
        assert_eq!(node.after_power_loss(seed), node.position);
    }
}

/// Recovery restarts all leases. That must not apply to grants that a standby receives afterwards.
#[test]
fn recovery_of_empty_table_does_not_extend_later_grants() {
    let mut active = Harness::with_keys(Durability::Write, 0);
    let after = |seconds: u32| Now {
        time: START.time.after(Millis(1000 * u64::from(seconds))),
        wall: START.wall + seconds,
    };

    // A standby restarts with an empty table, and then receives a grant that is 50 s old.
    let granted = after(10).time;
    let restarted = after(60);
    let recovered = recover(active.config, restarted, &active.disk.files()).unwrap();
    let mut standby = Engine::new(EngineConfig::default(), 1);
    standby.install(recovered.table);

    let key = KeyRef::parse(b"k").unwrap();
    let engine = &mut active.engine;
    let connection = engine.connect("client");
    engine.acquire(granted, connection, key, LEASE, Wait::No, None);
    let records = engine.take_records().unwrap();
    standby.apply(granted, &records).unwrap();
    let row = standby.table().inspect(restarted.time, key).unwrap();
    assert_eq!(row.remaining, Millis(LEASE.0 - 50_000));
}
