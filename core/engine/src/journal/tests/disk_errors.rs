//! How the journal handles a disk that fails or stalls.

use super::*;

#[test]
fn failed_compaction_keeps_the_journal() {
    let mut node = Harness::with_keys(Durability::Fsync, HELD_KEYS);
    node.restart();
    node.run(&[]);

    // The disk is full while the compaction that follows the restart writes its snapshot.
    node.disk.set_fault(Some(Fault::Full));
    node.settle();
    node.disk.set_fault(None);

    // New entries still become durable.
    node.promote();
    node.toggle(FREE_KEY);
    node.settle();
    assert_eq!(node.journal.errors(), 1);
    assert!(node.journal.is_healthy());
    assert_eq!(node.after_power_loss(0), node.position);
}

#[test]
fn write_error_discards_the_journal_until_retry() {
    let mut node = Harness::with_keys(Durability::Write, HELD_KEYS);

    // The node keeps granting, and removes the files that lack the new grant.
    node.disk.set_fault(Some(Fault::Full));
    node.toggle(FREE_KEY);
    node.settle();
    assert!(node.journal.is_failed());
    assert!(!node.journal.rejects_grants());
    assert_eq!(node.journal.synced_index(), node.position.index);
    assert!(node.disk.files().is_empty());

    // The retry writes the whole table again.
    node.disk.set_fault(None);
    let waited = node.expire_timer();
    assert_eq!(waited, RETRY_DELAY);
    node.settle();
    assert!(node.journal.is_healthy());
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn persistent_errors_block_no_replies_and_leak_no_files() {
    /// Enough that a leak of one file per retry would far exceed [`MAX_FILES`].
    const RETRIES: u32 = 20;
    /// A snapshot and its segment each: the last durable ones, the written ones that a node keeps
    /// while it rejects grants, and those of one retry.
    const MAX_FILES: usize = 6;

    for durability in [Durability::Write, Durability::Fsync] {
        for fault in [Fault::Full, Fault::ReadOnly, Fault::SyncFails] {
            let mut node = Harness::with_keys(durability, HELD_KEYS);
            node.disk.set_fault(Some(fault));
            node.replace(HELD_KEYS);

            for key in 0..RETRIES {
                node.toggle(key);
                node.settle();

                // Only a full disk can store the marker of the failure.
                let keeps_granting = durability == Durability::Write && fault == Fault::Full;
                let is_rejecting = node.journal.is_failed() && !keeps_granting;
                assert_eq!(node.journal.rejects_grants(), is_rejecting);
                assert_eq!(node.journal.written_index(), node.position.index);
                assert!(node.disk.files().len() <= MAX_FILES);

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

    // While the first key is held, failed retries keep the journal that has its grant. The
    // two rounds acquire and release another key.
    for _ in 0..2 {
        node.toggle(FREE_KEY);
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

    // The release of the only key cannot be written.
    node.disk.set_fault(Some(Fault::Full));
    node.toggle(0);
    node.settle();

    assert!(node.journal.rejects_grants());
    assert_eq!(node.after_kill(), acknowledged);
}

/// The table has not changed since the start, so the files are not outdated.
#[test]
fn start_on_full_disk_keeps_the_journal() {
    let mut node = Harness::with_keys(Durability::Write, HELD_KEYS);
    node.disk.set_fault(Some(Fault::Full));
    node.restart();
    node.settle();
    assert!(node.journal.is_failed());
    assert_eq!(node.after_kill(), node.position);
}

#[test]
fn stalled_fsync_rejects_grants_until_it_ends() {
    let mut node = Harness::with_keys(Durability::Fsync, HELD_KEYS);

    // The grant's fsync times out, so the grant is not reported as synced.
    node.toggle(FREE_KEY);
    node.run(&[]);
    let waited = node.expire_timer();
    assert_eq!(waited, STALL_TIMEOUT);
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
    let mut node = Harness::with_keys(Durability::Write, HELD_KEYS);
    node.toggle(FREE_KEY);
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
            let mut node = Harness::with_keys(durability, HELD_KEYS);

            // The node closes while the snapshot of a new table is written, but not yet fsynced.
            node.replace(HELD_KEYS);
            node.run(&[DiskQueue::Snapshot]);
            node.toggle(FREE_KEY);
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
    const TERM: u32 = 9;
    const LOWER_TERM: u32 = 4;

    let mut node = Harness::new(config(Durability::Fsync));

    // The first snapshot stalls, because only the term queue runs. A request for a lower term
    // succeeds too.
    for term in [TERM, LOWER_TERM] {
        node.journal.persist_term(term);
        node.run(&[]);
        assert_eq!(node.journal.poll_term(), None);
        node.run(&[DiskQueue::Term]);
        assert_eq!(node.journal.poll_term(), Some((term, Ok(()))));
    }

    // A request for the stored term is written again, so it detects a failed disk.
    node.disk.set_fault(Some(Fault::ReadOnly));
    node.journal.persist_term(TERM);
    node.run(&[DiskQueue::Term]);
    assert!(matches!(node.journal.poll_term(), Some((TERM, Err(_)))));

    // Neither the lower term nor the failed write has changed the file.
    assert_eq!(node.recover_term(&node.disk.files()), Some(TERM));
}

#[test]
fn term_is_overwritten_in_place_on_full_disk() {
    /// It has more digits than the first term, so the file grows.
    const TERM: u32 = 18_000_000;

    let mut node = Harness::with_keys(Durability::Write, 0);

    // There is no file to overwrite yet. The error names the first cause.
    node.disk.set_fault(Some(Fault::Full));
    node.journal.persist_term(0);
    node.settle();
    let failure = Err("no space left on device".to_owned());
    assert_eq!(node.journal.poll_term(), Some((0, failure)));

    for (term, fault) in [(0, None), (TERM, Some(Fault::Full))] {
        node.disk.set_fault(fault);
        node.journal.persist_term(term);
        node.settle();
        assert_eq!(node.journal.poll_term(), Some((term, Ok(()))));
    }
    for seed in 0..POWER_LOSSES {
        let files = node.files_after_power_loss(seed);
        assert_eq!(node.recover_term(&files), Some(TERM));
    }
}

#[test]
fn neither_grant_nor_discard_precedes_the_marker() {
    let mut node = Harness::with_keys(Durability::Write, HELD_KEYS);
    let written = node.position;

    // The write fails, and the marker's fsync has yet to run.
    node.disk.set_fault(Some(Fault::Full));
    node.toggle(FREE_KEY);
    node.run(&[]);
    assert!(!node.journal.rejects_grants());
    assert!(node.journal.synced_index() < node.position.index);
    assert_eq!(node.after_kill(), written);

    // It stalls, so the waiting grants fail. Other replies leave, and the files stay.
    node.now.time = node.now.time.after(STALL_TIMEOUT);
    node.run(&[]);
    assert!(node.journal.rejects_grants());
    assert_eq!(node.journal.written_index(), node.position.index);
    assert_eq!(node.after_kill(), written);

    node.settle();
    assert!(!node.journal.rejects_grants());
    assert_eq!(node.journal.synced_index(), node.position.index);
}
