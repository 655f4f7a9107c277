//! Recovery from crashes, and the detection of damage.

use super::disk::{Contents, MemoryDisk};
use super::storage::{entry, log_id};
use crate::Storage;
use crate::files::{LOG, SNAPSHOT, SYNCED};
use crate::storage::{Write, write_snapshot};
use crate::types::{ClusterIdentity, LogCommand, Snapshot, SnapshotData, SnapshotMeta, Vote};
use fairlock_engine::journal::format::encode_frame;
use std::io;
use std::sync::Arc;

/// The ID of the cluster that [`run`] joins.
const CLUSTER_ID: u64 = 7;
/// The member ID that [`recover`] gives to a new disk.
const MEMBER_ID: u64 = 1;
/// The first index that the second half of [`run`] appends, and the term of its vote.
const SECOND_START: u64 = 4;

/// Opens the storage of node "a".
fn recover(disk: &Arc<MemoryDisk>) -> io::Result<Storage> {
    Storage::open_disk(disk.clone(), "a", MEMBER_ID)
}

fn snapshot(index: u64) -> Snapshot {
    Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(log_id(index)),
            ..SnapshotMeta::default()
        },
        snapshot: SnapshotData {
            chunks: vec!["first".into(), index.to_string().into()],
            ..SnapshotData::default()
        },
    }
}

/// Returns the recovered state as text, for comparisons.
fn describe(storage: &Storage) -> String {
    let id = storage.id;
    let log = &storage.log;
    let entries = Vec::from_iter(log.entries.values().map(|stored| &stored.entry));
    let snapshot = storage
        .machine
        .snapshot
        .as_ref()
        .map(|(_, stored)| (&stored.meta, &stored.snapshot));
    format!(
        "{id} {:?} {:?} {entries:?} {snapshot:?}",
        log.vote, log.purged
    )
}

/// Runs a node's life with a restart and two compactions. Reports the state after each step.
fn run(disk: &Arc<MemoryDisk>, mut completed: impl FnMut(&Storage)) -> io::Result<()> {
    let append = |storage: &mut Storage, writes: &[Write]| {
        for write in writes {
            storage.log.apply(write.clone());
        }
        storage.writer.append(writes)
    };

    // Each half appends five entries from `start` on, and finally truncates the last of them. The
    // purge stays one entry behind the snapshot, so that the two overlap.
    for start in [0, SECOND_START] {
        let last_purged = start + 1;
        let last_in_snapshot = start + 2;
        let last = start + 4;

        let mut storage = recover(disk)?;
        completed(&storage);

        // Vote in a new term, and append the entries.
        let vote = Write::Vote(Vote::new(start, MEMBER_ID).into());
        let entries = (start..=last).map(|index| Write::entry(entry(index, LogCommand::Begin)));
        for writes in [vec![vote], entries.collect()] {
            append(&mut storage, &writes)?;
            completed(&storage);
        }

        // Compact: write a snapshot, and then purge the log.
        write_snapshot(&storage.files, &snapshot(last_in_snapshot))?;
        storage.machine.snapshot = Some((tokio::time::Instant::now(), snapshot(last_in_snapshot)));
        completed(&storage);

        storage.log.apply(Write::Purge(log_id(last_purged).into()));
        storage.writer.replace(&storage.log.to_writes())?;
        completed(&storage);

        // Append to the log that the purge has replaced.
        for write in [
            Write::Cluster(ClusterIdentity::new(CLUSTER_ID)),
            Write::Truncate(last),
        ] {
            append(&mut storage, &[write])?;
            completed(&storage);
        }
    }
    Ok(())
}

/// Returns the files at the end of `run`.
fn used_files() -> Contents {
    let disk = Arc::default();
    run(&disk, |_| ()).unwrap();
    disk.files()
}

/// Checks that recovery fails with an error about the file `name`, and changes nothing.
#[track_caller]
fn assert_refused(files: Contents, name: &str) {
    let disk = MemoryDisk::with_files(files.clone());
    let error = recover(&disk).err().expect("the damage is detected");
    assert!(
        error.to_string().starts_with(&format!("`{name}` ")),
        "{error}"
    );
    assert_eq!(disk.files(), files);
}

#[test]
fn recovers_state_only_for_its_owner() {
    // The second half of `run` leaves these. The log still has the snapshot's last entry, and the
    // one after it.
    let vote = Vote::new(SECOND_START, MEMBER_ID);
    let last_purged = SECOND_START + 1;
    let last_in_snapshot = SECOND_START + 2;
    let indexes = [last_in_snapshot, last_in_snapshot + 1];
    let chunks = snapshot(last_in_snapshot).snapshot.chunks;

    let proposed_id = MEMBER_ID + 1;
    let disk = MemoryDisk::with_files(used_files());

    let error = Storage::open_disk(disk.clone(), "b", proposed_id)
        .err()
        .unwrap();
    assert_eq!(
        error.to_string(),
        "belongs to node a, not b; check `node` and `data_dir`, or see `fairlock recover --help` \
         if all nodes have new addresses"
    );

    // Recovery rewrites the log, so the second pass reads another file. The stored ID overrides
    // the proposed one.
    for _ in 0..2 {
        let storage = Storage::open_disk(disk.clone(), "a", proposed_id).unwrap();
        assert_eq!(storage.id, MEMBER_ID);
        assert_eq!(storage.cluster, Some(ClusterIdentity::new(CLUSTER_ID)));
        assert_eq!(storage.log.vote, Some(vote));
        assert_eq!(storage.log.purged, Some(log_id(last_purged)));
        assert_eq!(Vec::from_iter(storage.log.entries.into_keys()), indexes);
        let (_, stored) = storage.machine.snapshot.unwrap();
        assert_eq!(stored.snapshot.chunks, chunks);
    }
}

#[test]
fn crash_at_every_step_keeps_completed_writes() {
    /// An empirical lower bound on the disk operations of a whole run. A run that ends with fewer
    /// means that `stop_after` has missed some.
    const MIN_OPERATIONS: usize = 80;
    /// How many random outcomes of a power loss to try at each operation.
    const POWER_LOSSES: usize = 30;

    // The state after each step of an uninterrupted run.
    let mut states = Vec::new();
    run(&Arc::default(), |storage| states.push(describe(storage))).unwrap();

    let mut rng = fastrand::Rng::with_seed(0);
    for operations in 0.. {
        let disk = Arc::<MemoryDisk>::default();
        let mut steps: usize = 0;
        disk.stop_after(Some(operations));
        let result = run(&disk, |_| steps += 1);
        if result.is_ok() {
            assert!(operations > MIN_OPERATIONS, "{operations}");
            return;
        }

        // A power loss leaves a random part of the writes, and a crash of the process leaves all.
        disk.stop_after(None);
        let mut outcomes = Vec::new();
        for _ in 0..POWER_LOSSES {
            outcomes.push(disk.after_power_loss(&mut rng));
        }
        outcomes.push(disk);

        for disk in outcomes {
            // The interrupted step is either done or not.
            let state = describe(&recover(&disk).unwrap());
            let allowed = &states[steps.saturating_sub(1)..=steps];
            assert!(allowed.contains(&state), "after {operations}: {state}");

            // The node acts on what it has recovered, so that must be durable, too.
            let again = recover(&disk.after_power_loss(&mut rng)).unwrap();
            assert_eq!(describe(&again), state);
        }
    }
}

#[test]
fn damage_to_any_byte_is_refused() {
    let files = used_files();
    assert_eq!(Vec::from_iter(files.keys()), [LOG, SNAPSHOT, SYNCED]);

    for (name, bytes) in &files {
        let check = |bytes: Vec<u8>| {
            let mut files = files.clone();
            files.insert(name.clone(), bytes);
            assert_refused(files, name);
        };

        // At each offset, truncate the file, flip each bit, and zero the rest.
        for offset in 0..bytes.len() {
            check(bytes[..offset].to_vec());
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[offset] ^= 1 << bit;
                check(flipped);
            }

            let mut zeroed = bytes.clone();
            zeroed[offset..].fill(0);
            if zeroed != *bytes {
                check(zeroed);
            }
        }
    }
}

#[test]
fn newer_format_is_not_reported_as_damage() {
    for name in [LOG, SNAPSHOT, SYNCED] {
        let mut files = used_files();
        files.insert(name.to_owned(), b"fairlock raft, version 99\n".to_vec());

        let error = recover(&MemoryDisk::with_files(files.clone())).err();
        let error = error.unwrap().to_string();
        assert!(error.contains("unsupported format version 99"), "{error}");
        // An error about damage advises the operator to discard the files.
        assert!(!error.contains("empty data directory"), "{error}");
        assert_refused(files, name);
    }
}

#[test]
fn missing_files_are_refused() {
    // Even a node that has only been started has all three files.
    let unused = Arc::default();
    recover(&unused).unwrap();

    for files in [unused.files(), used_files()] {
        // The error is about the first of the missing files.
        for names in [
            &[LOG][..],
            &[SNAPSHOT],
            &[SYNCED],
            &[LOG, SNAPSHOT],
            &[LOG, SYNCED],
            &[SYNCED, SNAPSHOT],
        ] {
            let mut files = files.clone();
            files.retain(|name, _| !names.contains(&name.as_str()));
            assert_refused(files, names[0]);
        }
    }
}

#[test]
fn outdated_files_are_refused() {
    /// The step of `run` that follows its first purge, and so lies between the two compactions.
    const OUTDATED_STEP: usize = 5;

    let disk = Arc::<MemoryDisk>::default();
    let mut versions = Vec::new();
    run(&disk, |_| versions.push(disk.files())).unwrap();

    for name in [LOG, SNAPSHOT] {
        let mut files = disk.files();
        files.insert(name.to_owned(), versions[OUTDATED_STEP][name].clone());
        assert_refused(files, name);
    }
}

/// Each frame records the last one that was fsynced before it. Without that, the damage would pass
/// for a torn write, and acknowledged records would be dropped.
#[test]
fn later_frame_reveals_damage_after_power_loss() {
    let disk = Arc::<MemoryDisk>::default();
    let mut storage = recover(&disk).unwrap();
    let before = disk.files();

    // Append two frames.
    for cluster in [1, 2] {
        storage
            .writer
            .append(&[Write::Cluster(ClusterIdentity::new(cluster))])
            .unwrap();
    }

    // The record of the synced length is outdated, and the first new frame is damaged.
    let mut files = disk.files();
    files.insert(SYNCED.to_owned(), before[SYNCED].clone());
    files.get_mut(LOG).unwrap()[before[LOG].len()] ^= 1;
    assert_refused(files, LOG);
}

/// An entry contains the keys and values of clients, which can be any bytes.
#[test]
fn frames_inside_a_torn_entry_are_ignored() {
    /// The body of a frame with the number 100, which claims that frame 127 was fsynced.
    const INNER_BODY: [u8; 3] = [100, 127, 0];

    let disk = Arc::<MemoryDisk>::default();
    let mut storage = recover(&disk).unwrap();
    let before = disk.files();

    let mut value = Vec::new();
    (0..3).for_each(|_| encode_frame(&INNER_BODY, &[], &mut value));
    let command = LogCommand::Append {
        epoch: 0,
        data: value.into(),
    };
    let writes = [Write::entry(entry(1, command))];
    storage.writer.append(&writes).unwrap();

    let log = &disk.files()[LOG];
    for len in before[LOG].len()..log.len() {
        let mut files = before.clone();
        files.insert(LOG.to_owned(), log[..len].to_vec());
        let recovered = recover(&MemoryDisk::with_files(files));
        assert!(recovered.is_ok(), "{len} bytes");
    }
}
