//! Openraft's state machine: the last snapshot and the payloads committed since.
//!
//! Applying an entry only stores its payload. The replica later *delivers* the payload, that is, it
//! fetches it with [`Machine::take_update`] and sends it to the application.
//!
//! A compaction merges the snapshot and the payloads into a new snapshot. It runs on another
//! thread, so its duration delays no commit or heartbeat.

use crate::api::{History, Host, Payload, Update};
use crate::files::Files;
use crate::runtime::spawn_blocking;
use crate::storage::{LoadedMachine, write_snapshot};
use crate::types::{
    Entry, LogCommand, LogId, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, Types,
    entry_size, lock,
};
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, LogIdOptionExt, RaftSnapshotBuilder};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, mem};
use tokio::time::Instant;

/// The time without changes after which a node counts as idle.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// A payload can shrink the state by up to about this many times its own size.
const MAX_SHRINK_FACTOR: usize = 64;

/// While a member catches up, the log may grow to this many times `compaction_bytes`.
const CATCH_UP_MIN_FACTOR: usize = 8;
/// While a member catches up, the log may also grow to this many times the size of the snapshot.
/// The log is in memory, so more would take a full node beyond three times `max_memory`.
const CATCH_UP_SNAPSHOT_FACTOR: usize = 2;

/// The part of the applied state that the application lacks.
#[derive(Default)]
enum Undelivered {
    /// The whole history, because the application's state must be reset.
    #[default]
    History,
    /// These payloads, by log index.
    Payloads(BTreeMap<u64, Payload>),
}

/// The result of the entries that have been applied.
#[derive(Default)]
struct AppliedState {
    /// The last applied entry and membership.
    applied: SnapshotMeta,
    /// The index of the last `Begin`. Snapshots include it, so that all members ignore the same
    /// proposals.
    epoch: u64,
    /// The last snapshot, and when this node stored it.
    snapshot: Option<(Instant, Snapshot)>,
    /// The payloads after the snapshot, by log index.
    payloads: BTreeMap<u64, Payload>,
    /// When this node wrote the entries that it loaded at its start, and has not applied yet.
    entry_times: BTreeMap<LogId, Instant>,
    /// The size of the entries since the last compaction started.
    log_bytes: usize,
    /// The size of the payloads in those entries.
    changed_bytes: usize,
    /// When the last payload that was not empty was applied.
    changed_at: Option<Instant>,
    undelivered: Undelivered,
}

impl AppliedState {
    fn new(loaded: LoadedMachine) -> Self {
        let mut state = Self::default();
        if let Some((time, snapshot)) = loaded.snapshot {
            state.set_snapshot(time, snapshot);
        }
        state.entry_times = loaded.entry_times;
        state
    }

    /// Applies a committed entry. Returns false for a proposal of another epoch, which is ignored.
    fn apply(&mut self, entry: Entry) -> bool {
        let index = entry.log_id.index;
        self.applied.last_log_id = Some(entry.log_id);
        self.log_bytes += entry_size(&entry);
        let written = self.entry_times.remove(&entry.log_id);

        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                self.applied.last_membership =
                    StoredMembership::new(Some(entry.log_id), membership);
            }
            EntryPayload::Normal(LogCommand::Begin) => self.epoch = index,
            EntryPayload::Normal(LogCommand::Append { epoch, data }) => {
                // The proposer may have lost and regained the leadership without noticing, and so
                // have decided on a state that lacks another leader's changes. That leader has
                // begun a new epoch, so every member ignores the proposal.
                if epoch != self.epoch {
                    return false;
                }

                if !data.is_empty() {
                    self.changed_bytes += data.len();
                    self.changed_at = Some(Instant::now());
                }

                let payload = Payload {
                    time: written.unwrap_or_else(Instant::now),
                    data,
                };
                if let Undelivered::Payloads(undelivered) = &mut self.undelivered {
                    undelivered.insert(index, payload.clone());
                }
                self.payloads.insert(index, payload);
            }
        }

        true
    }

    fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref().map(|(_, snapshot)| snapshot)
    }

    /// Replaces the snapshot, and drops the payloads that the new one covers. If the snapshot is
    /// ahead of the applied entries, it replaces the whole state.
    fn set_snapshot(&mut self, time: Instant, snapshot: Snapshot) {
        let last = snapshot.meta.last_log_id;

        // A snapshot from the leader can cover entries that this node never applied, so their
        // payloads cannot be delivered. Starting over makes the next update a reset.
        if last > self.applied.last_log_id {
            *self = Self {
                applied: snapshot.meta.clone(),
                epoch: snapshot.snapshot.epoch,
                ..Self::default()
            };
        }

        self.payloads = self.payloads.split_off(&last.next_index());
        self.snapshot = Some((time, snapshot));
    }

    fn history(&self) -> History {
        let (snapshot_time, snapshot) = match &self.snapshot {
            Some((time, stored)) => (*time, stored.snapshot.chunks.clone()),
            None => (Instant::now(), Vec::new()),
        };

        History {
            snapshot,
            snapshot_time,
            payloads: self.payloads.values().cloned().collect(),
        }
    }
}

/// Applies the `entries` that continue the snapshot, as if they were committed. Returns the last
/// applied entry and membership, and the resulting history.
pub(crate) fn replay(
    loaded: LoadedMachine,
    entries: impl Iterator<Item = Entry>,
) -> (SnapshotMeta, History) {
    let mut state = AppliedState::new(loaded);
    for entry in entries {
        // The log can overlap the snapshot, or hold stale entries from before a snapshot that the
        // leader has sent. So apply an entry only if it has the next index and a higher log ID.
        let last = state.applied.last_log_id;
        if entry.log_id.index == last.next_index() && Some(entry.log_id) > last {
            state.apply(entry);
        }
    }

    (state.applied.clone(), state.history())
}

/// A handle to the state machine, which openraft and the replica share.
#[derive(Clone)]
pub(crate) struct Machine {
    state: Arc<Mutex<AppliedState>>,
    /// Locked while a snapshot is stored, because a compaction can race with an installation.
    files: Arc<tokio::sync::Mutex<Arc<Files>>>,
    host: Arc<dyn Host>,
}

impl Machine {
    pub(crate) fn new(files: Arc<Files>, loaded: LoadedMachine, host: Arc<dyn Host>) -> Self {
        Self {
            state: Arc::new(AppliedState::new(loaded).into()),
            files: Arc::new(files.into()),
            host,
        }
    }

    /// Returns the message that brings the application up to date, or `None` if it lacks nothing.
    /// The caller must send the message, because its contents now count as delivered.
    pub(crate) fn take_update(&self) -> Option<Update> {
        let mut state = lock(&self.state);
        let nothing = Undelivered::Payloads(BTreeMap::new());
        match mem::replace(&mut state.undelivered, nothing) {
            Undelivered::History => Some(Update::Reset(state.history())),
            Undelivered::Payloads(payloads) if payloads.is_empty() => None,
            Undelivered::Payloads(payloads) => {
                Some(Update::Apply(payloads.into_values().collect()))
            }
        }
    }

    /// Returns the epoch of the last `Begin` that has been applied.
    pub(crate) fn epoch(&self) -> u64 {
        lock(&self.state).epoch
    }

    /// Omits the application's own proposal from the next update.
    pub(crate) fn mark_delivered(&self, index: u64) {
        if let Undelivered::Payloads(undelivered) = &mut lock(&self.state).undelivered {
            undelivered.remove(&index);
        }
    }

    /// Returns whether the entry at `index` is applied, and no payload up to it awaits delivery.
    ///
    /// This is for assertions. It ignores a pending reset, because openraft can install a snapshot,
    /// and so cause a reset, at any time.
    pub(crate) fn is_delivered(&self, index: u64) -> bool {
        let state = lock(&self.state);
        let last_applied = state.applied.last_log_id;
        let is_applied = last_applied.is_some_and(|last| last.index >= index);

        match &state.undelivered {
            Undelivered::History => is_applied,
            Undelivered::Payloads(payloads) => {
                is_applied && payloads.keys().all(|next| *next > index)
            }
        }
    }

    /// Makes the next update replace the application's state.
    pub(crate) fn mark_diverged(&self) {
        lock(&self.state).undelivered = Undelivered::History;
    }

    /// Returns whether a compaction is due. Normally it is when the log exceeds both `min_bytes`
    /// and the size of the snapshot. There are two exceptions:
    ///
    /// - The limit is higher while a member is `catching_up`. Otherwise the entries that the member
    ///   needs after one snapshot could be purged while it installs that snapshot, again and again.
    /// - A short log can delete most of the state, and the large snapshot would then stay in
    ///   memory. So an idle node also compacts if its payloads are large enough to have done that.
    pub(crate) fn needs_compaction(&self, min_bytes: usize, catching_up: bool) -> bool {
        let state = lock(&self.state);
        let snapshot_bytes: usize = state.snapshot().map_or(0, |stored| {
            stored.snapshot.chunks.iter().map(|chunk| chunk.len()).sum()
        });

        if catching_up {
            let limit = min_bytes.saturating_mul(CATCH_UP_MIN_FACTOR);
            return state.log_bytes > limit.max(snapshot_bytes * CATCH_UP_SNAPSHOT_FACTOR);
        }

        let is_idle = state
            .changed_at
            .is_some_and(|time| time.elapsed() >= IDLE_TIME);
        let may_shrink = state.changed_bytes > snapshot_bytes / MAX_SHRINK_FACTOR
            && state.log_bytes + snapshot_bytes > min_bytes;

        state.log_bytes > min_bytes.max(snapshot_bytes) || (is_idle && may_shrink)
    }

    /// Writes a snapshot to disk and then makes it the current one. Does nothing if the current
    /// snapshot is later.
    async fn store(&self, snapshot: Snapshot) -> io::Result<()> {
        let guard = self.files.lock().await;
        let current = lock(&self.state)
            .snapshot()
            .and_then(|stored| stored.meta.last_log_id);
        if snapshot.meta.last_log_id < current {
            return Ok(());
        }

        let files = guard.clone();
        let copy = snapshot.clone();
        #[cfg(test)]
        files.disk.simulate_fsyncs(2).await;
        spawn_blocking(move || write_snapshot(&files, &copy)).await??;

        lock(&self.state).set_snapshot(Instant::now(), snapshot);
        Ok(())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Compaction;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = lock(&self.state).applied.clone();
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let accepted = lock(&self.state).apply(entry);
            if let Some(responder) = responder {
                responder.send(accepted);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Compaction {
        let mut state = lock(&self.state);
        // The new snapshot will cover all entries so far, so only later ones count towards the next
        // compaction.
        state.log_bytes = 0;
        state.changed_bytes = 0;

        Compaction {
            machine: self.clone(),
            meta: state.applied.clone(),
            epoch: state.epoch,
            history: Arc::new(state.history()),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let meta = meta.clone();
        self.store(Snapshot { meta, snapshot }).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(lock(&self.state).snapshot().cloned())
    }
}

/// The state at the start of a compaction, from which it builds a snapshot.
pub(crate) struct Compaction {
    machine: Machine,
    meta: SnapshotMeta,
    epoch: u64,
    history: Arc<History>,
}

impl RaftSnapshotBuilder<Types> for Compaction {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let host = self.machine.host.clone();
        let history = self.history.clone();
        let chunks = spawn_blocking(move || host.compact(&history)).await??;

        let snapshot = Snapshot {
            meta: self.meta.clone(),
            snapshot: SnapshotData {
                epoch: self.epoch,
                chunks,
            },
        };
        self.machine.store(snapshot.clone()).await?;
        Ok(snapshot)
    }
}
