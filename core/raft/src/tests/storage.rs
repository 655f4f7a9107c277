use super::world::{TestHost, empty_files, restore};
use crate::log::Log;
use crate::machine::Machine;
use crate::storage::{Files, Write};
use crate::types::{Command, Entry, LogId, Types, Vote, encode};
use crate::{Event, Storage};
use openraft::storage::RaftStateMachine;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, RaftSnapshotBuilder, StorageError};
use std::sync::Arc;

fn open(files: &Arc<Files>) -> (Log, Machine) {
    let storage = Storage::recover(files.clone(), "a", 1).unwrap();
    let machine = Machine::new(
        files.clone(),
        storage.machine,
        Arc::new(TestHost::default()),
    );
    (Log::new(storage.files, storage.log), machine)
}

fn log_id(index: u64) -> LogId {
    openraft::testing::log_id::<Types>(1, 1, index)
}

fn entry(index: u64, command: Command) -> Entry {
    Entry {
        log_id: log_id(index),
        payload: EntryPayload::Normal(command),
    }
}

async fn apply(machine: &mut Machine, index: u64, command: Command) {
    let entries = futures_util::stream::iter([Ok((entry(index, command), None))]);
    machine.apply(entries).await.unwrap();
}

struct Builder;

impl StoreBuilder<Types, Log, Machine> for Builder {
    async fn build(&self) -> Result<((), Log, Machine), StorageError<Types>> {
        let (log, machine) = open(&empty_files());
        Ok(((), log, machine))
    }
}

#[tokio::test(start_paused = true)]
async fn openraft_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn ignores_stale_epoch_after_restart() {
    let files = empty_files();
    let (_, mut machine) = open(&files);
    apply(&mut machine, 1, Command::Begin).await;
    let mut stale_builder = machine.get_snapshot_builder().await;
    apply(&mut machine, 2, Command::Begin).await;
    machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    // An older snapshot that finishes last must not replace the newer one.
    stale_builder.build_snapshot().await.unwrap();

    let (_, mut machine) = open(&files);
    for (index, epoch) in [(3, 1), (4, 2)] {
        let data = encode(&(0usize, epoch)).into();
        apply(&mut machine, index, Command::Append { epoch, data }).await;
    }
    assert!(
        matches!(machine.take_update(), Some(Event::Reset(history)) if restore(&history) == [2])
    );
}

#[tokio::test]
async fn recovers_log() {
    let files = empty_files();
    let (_, mut machine) = open(&files);
    let vote = Vote::new(3, 1);
    let entries = (0..100).map(|index| Write::Entry(entry(index, Command::Begin)));
    files.write_log(&entries.collect::<Vec<_>>()).unwrap();
    files
        .write_log(&[
            Write::Vote(vote),
            Write::Truncate(93),
            Write::Purge(log_id(90)),
        ])
        .unwrap();
    let recover = |address| Storage::recover(files.clone(), address, 2);
    let error = |address| recover(address).err().unwrap().to_string();
    assert_eq!(error("b"), "belongs to node a, not b");
    assert_eq!(error("a"), "the snapshot is missing or older than the log");

    apply(&mut machine, 90, Command::Begin).await;
    machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    let storage = recover("a").unwrap();
    assert_eq!((storage.id, storage.log.vote), (1, Some(vote)));
    assert_eq!(Vec::from_iter(storage.log.entries.into_keys()), [91, 92]);
}
