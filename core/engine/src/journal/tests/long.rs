//! What the journal does for grants that outlast the pause after a restart.

use super::*;

/// Enough entries to fill several blocks of a disk.
const MANY_ENTRIES: u32 = 1000;

fn with_long_grant() -> Harness {
    let mut node = Harness::with_keys(Durability::Write, 0);
    node.lease = LEASE;
    node.toggle(0);
    node.lease = MAX_SHORT_LEASE;
    node.settle();
    node
}

#[test]
fn start_and_end_of_long_grant_are_fsynced() {
    let mut node = with_long_grant();
    assert!((0..POWER_LOSSES).all(|seed| node.after_power_loss(seed) == node.position));

    // The reply to the release does not wait, although the fsync does.
    node.toggle(0);
    node.settle();
    assert_eq!(node.journal.synced_index(), node.position.index);
    assert_eq!(node.expire_timer(), Millis(100));
    node.settle();
    assert!((0..POWER_LOSSES).all(|seed| node.after_power_loss(seed) == node.position));
}

#[test]
fn short_grant_causes_no_fsync() {
    let mut node = with_long_grant();
    node.toggle(FREE_KEY);
    node.run(&[]);

    assert!(!node.disk.is_busy(DiskQueue::Sync));
    assert_eq!(node.journal.poll_timeout(), None);
}

#[test]
fn slow_fsync_postpones_the_next() {
    for (took, wait) in [(Millis(200), Millis(800)), (Millis(60_000), Millis(4000))] {
        let mut node = Harness::with_keys(Durability::Write, 0);
        node.lease = LEASE;
        node.toggle(0);
        node.run(&[]);

        // Another long grant starts during the fsync of the first.
        node.toggle(1);
        node.run(&[]);
        node.now.time = node.now.time.after(took);
        node.settle();
        assert_eq!(node.expire_timer(), wait);
    }
}

#[test]
fn only_blocked_write_postpones_the_fsync_of_a_reply() {
    const FSYNC_TIME: Millis = Millis(50);

    for (blocked, wait) in [(Millis(0), None), (FSYNC_TIME, Some(Millis(200)))] {
        let mut node = Harness::with_keys(Durability::Write, 0);
        node.toggle(0);
        node.journal.request_long_sync(node.position.index);
        node.run(&[]);
        let sync_end = node.now.time.after(FSYNC_TIME);

        // The entry of the next reply is written during that fsync.
        node.toggle(1);
        node.journal.request_long_sync(node.position.index);
        let append = node.poll_job().unwrap();
        node.now.time = node.now.time.after(blocked);
        node.submit(append);

        node.now.time = sync_end;
        node.settle();
        if let Some(wait) = wait {
            assert!(node.journal.durable_index() < node.position.index);
            assert_eq!(node.expire_timer(), wait);
            node.settle();
        }
        assert_eq!(node.journal.durable_index(), node.position.index);
    }
}

#[test]
fn small_journal_is_kept_for_long_grant() {
    let mut node = with_long_grant();
    let written = node.position;

    node.disk.set_fault(Some(Fault::Full));
    for _ in 0..MANY_ENTRIES / 10 {
        node.toggle(FREE_KEY);
        node.settle();
        node.expire_timer();
    }
    assert_eq!(node.journal.exposure(), Exposure::Restart);
    assert_eq!(node.after_kill(), written);
}

/// A discard need not make room for a new snapshot, because another user may have used the disk's
/// reserve.
#[test]
fn large_journal_is_kept_for_long_grant_on_full_disk() {
    for restarts in [false, true] {
        let mut node = with_long_grant();
        (0..MANY_ENTRIES).for_each(|_| node.toggle(FREE_KEY));
        node.settle();
        let written = node.position;

        node.disk.set_fault(Some(Fault::Full));
        if restarts {
            node.restart();
            node.promote();
        }
        node.toggle(FREE_KEY);
        node.settle();
        assert_eq!(node.after_kill(), written);

        // The release of the long grant lets the node discard the files.
        node.toggle(0);
        node.settle();
        assert_eq!(node.after_kill(), Position::default());
    }
}

#[test]
fn journal_is_kept_after_failed_fsync() {
    let mut node = with_long_grant();
    (0..MANY_ENTRIES).for_each(|_| node.toggle(FREE_KEY));
    node.settle();

    // The fsync for another long grant fails, and the files then miss a change.
    node.disk.set_fault(Some(Fault::SyncFails));
    node.lease = LEASE;
    node.toggle(1);
    node.settle();
    node.expire_timer();
    node.settle();
    assert!(node.journal.is_failed());

    let written = node.position;
    node.toggle(FREE_KEY);
    node.settle();
    assert_eq!(node.after_kill(), written);
}

#[test]
fn close_retries_failed_journal() {
    let mut node = with_long_grant();
    node.disk.set_fault(Some(Fault::Full));
    node.toggle(FREE_KEY);
    node.settle();

    node.disk.set_fault(None);
    node.journal.close();
    node.settle();
    assert_eq!(node.journal.exposure(), Exposure::None);
    assert_eq!(node.after_power_loss(0), node.position);
}

#[test]
fn late_fsync_of_a_compacted_segment_does_not_fail_the_journal() {
    // A compaction writes its snapshot, and starts the fsync that precedes the rename.
    let mut node = Harness::before_compaction(Durability::Write);
    node.run(&[DiskQueue::Snapshot]);

    // A long grant needs an fsync of the previous segment, which is queued next.
    node.toggle(FREE_KEY);
    node.journal.request_long_sync(node.position.index);
    node.run(&[]);
    node.finish(DiskQueue::Sync);

    // The compaction removes that segment before the fsync opens it.
    node.run(&[DiskQueue::Snapshot]);
    assert!(node.disk.is_busy(DiskQueue::Sync));
    assert!(!node.disk.files().contains_key(&FileId::Segment(1)));

    node.settle();
    assert_eq!(node.journal.errors(), 0);
    assert_eq!(node.journal.durable_index(), node.position.index);
}
