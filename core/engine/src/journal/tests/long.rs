//! What the journal does for grants that outlast the pause after a restart.

use super::*;

/// Enough entries that their space is worth a discard.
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

    // The reply does not wait, although the fsync does.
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

#[test]
fn large_journal_makes_room_for_long_grant() {
    for restarts in [false, true] {
        let mut node = with_long_grant();
        (0..MANY_ENTRIES).for_each(|_| node.toggle(FREE_KEY));
        node.settle();

        node.disk.set_fault(Some(Fault::Full));
        if restarts {
            node.restart();
            node.promote();
        }
        node.toggle(FREE_KEY);
        node.run(&[]);
        assert_eq!(node.after_kill(), Position::default());

        // The discard has freed space, and the retry needs no timer.
        node.disk.set_fault(None);
        node.settle();
        assert_eq!(node.journal.exposure(), Exposure::PowerLoss);
        assert_eq!(node.after_power_loss(0), node.position);
    }
}

#[test]
fn large_journal_is_kept_unless_disk_is_full() {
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
