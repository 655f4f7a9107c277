//! When the journal reports progress, and which writes and fsyncs it needs for that.

use super::*;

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
    let mut node = Harness::with_keys(Durability::Write, 2 * HELD_KEYS);
    let old = node.position;

    // The old table is recovered until the new snapshot is written. The new table is smaller, so
    // its index is lower.
    node.replace(HELD_KEYS);
    node.run(&[]);
    assert_eq!(node.journal.written_index(), 0);
    assert_eq!(node.after_kill(), old);

    // Writing the snapshot suffices, although the queue that fsyncs segments stays stalled.
    node.run(&[DiskQueue::Snapshot]);
    assert_eq!(node.journal.written_index(), node.position.index);
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn compaction_bounds_disk_usage() {
    let mut node = Harness::new(JournalConfig {
        compaction_bytes: COMPACTION_BYTES,
        ..config(Durability::Write)
    });

    // These entries would take 25 times the threshold. With compaction, the disk has a segment that
    // is within the threshold, and a snapshot that is smaller than that.
    for entry in 0..25 * ENTRIES_PER_COMPACTION {
        node.toggle(entry % HELD_KEYS);
        node.settle();
        let bytes: usize = node.disk.files().values().map(Vec::len).sum();
        assert!((bytes as u64) < 2 * COMPACTION_BYTES);
    }
}

/// Restarts a node, and returns how long its first grant would wait for a slow disk. Asserts that
/// the journal stays healthy meanwhile, and that the grant would then survive a power loss.
fn first_grant_on_slow_disk(interrupted_starts: usize) -> Millis {
    /// A job has up to two fsyncs, which end within [`STALL_TIMEOUT`]. Three exceed it.
    const FSYNC_TIME: Millis = Millis(STALL_TIMEOUT.0 * 2 / 5);

    // No background job runs, so each start but the last is interrupted before its snapshot.
    let mut node = Harness::with_keys(Durability::Fsync, HELD_KEYS);
    for _ in 0..=interrupted_starts {
        node.restart();
        node.run(&[]);
    }

    // Request an fsync of the promotion's entry, as a grant would.
    let started = node.now.time;
    node.promote();
    node.journal.request_sync(node.position.index);
    node.run(&[]);

    while node.journal.synced_index() < node.position.index {
        node.now.time = node.now.time.after(FSYNC_TIME);
        node.step(DiskQueue::Sync);
        node.run(&[]);
        assert!(node.journal.is_healthy());
    }

    for seed in 0..POWER_LOSSES {
        assert_eq!(node.after_power_loss(seed), node.position);
    }
    node.now.time.since(started)
}

/// The journal stays healthy although the grant waits for longer than one job may take.
#[test]
fn slow_fsyncs_do_not_add_up_to_a_stall() {
    assert!(first_grant_on_slow_disk(0) > STALL_TIMEOUT);
}

/// Each interrupted start leaves an empty segment, for whose fsync no grant may have to wait.
#[test]
fn interrupted_starts_add_no_fsyncs() {
    /// Arbitrary: a single extra fsync would lengthen the wait.
    const INTERRUPTED_STARTS: usize = 5;

    let baseline = first_grant_on_slow_disk(0);
    assert_eq!(first_grant_on_slow_disk(INTERRUPTED_STARTS), baseline);
}

#[test]
fn ephemeral_node_emits_no_jobs() {
    let mut node = Harness::new(config(Durability::Ephemeral));
    node.replace(HELD_KEYS);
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
    /// Enough for the segment to outgrow its snapshot, which starts a compaction.
    const ROUNDS: u32 = 20;

    for replaced in [false, true] {
        let mut node = Harness::new(JournalConfig {
            // Compact as often as possible, so that a segment is created while an entry is
            // buffered.
            compaction_bytes: 1,
            ..config(Durability::Write)
        });
        node.settle();
        if replaced {
            node.replace(HELD_KEYS);
        }

        // The second entry of each round arrives between the start and the end of an inline job.
        // After a replacement, the first of these jobs creates a segment.
        for key in 0..ROUNDS {
            node.toggle(key);
            let job = node.poll_job().unwrap();
            assert_eq!(job.queue, DiskQueue::Inline);
            node.toggle(FREE_KEY + key);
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
        node.finish(queue);
    }

    // The compaction replaces snapshot 1 and segment 1 with files of the number 2.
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
    for seed in 0..POWER_LOSSES {
        assert_eq!(node.after_power_loss(seed), node.position);
    }
}
