//! The active node's side of replication.
//!
//! Entries are read from the log's backlog as the connection accepts them, so a slow standby
//! neither delays the active node nor grows a queue. If it falls out of the backlog, it gets a
//! snapshot.
//!
//! Invariants:
//!
//! - Entries are sent in order and without gaps, from the position at which the round started.
//! - A chunk is sent only after every entry in the log, because it shows the table as of the last
//!   one and the standby applies both in the order of their arrival.
//! - The acknowledged index never exceeds the last one sent.

use super::frame::{Append, Frame, SyncRequest, SyncStart};
use super::outbox::Outbox;
use crate::cluster::ClusterContext;
use crate::locks::SnapshotCursor;
use crate::log::{Log, Position};
use crate::time::Time;
use fairlock_protocol::Millis;

/// The minimum interval between snapshot chunks, and between writes of entries that nothing is
/// waiting for.
const SEND_INTERVAL: Millis = Millis(1);

/// How far a standby has come in the current round.
enum ProgressState {
    /// It receives a snapshot, along with the entries that are appended meanwhile.
    Snapshot(SnapshotCursor),
    /// Only entries are left to send, but the standby has not caught up yet.
    CatchingUp,
    /// It has caught up, and has acknowledged the entries up to this index.
    Synced { acknowledged: u64 },
}

/// The replication state of one standby. It ends with the connection to that standby.
pub(super) struct StandbyProgress {
    round: u64,
    /// The index at which this round started.
    start_index: u64,
    /// The position that the next entry follows.
    sent: Position,
    state: ProgressState,
    /// The standby counts for `sync_standbys` once it has acknowledged this index.
    lagging_until: u64,
    /// The earliest time for the next chunk, or for entries that are not urgent.
    next_send: Time,
    /// Whether there is data to send at `next_send`.
    delayed: bool,
    /// Whether the last call to `send` encoded a chunk other than the final one.
    sent_chunk: bool,
}

impl StandbyProgress {
    /// Starts replication to a standby, and queues the [`SyncStart`] that answers its `request`.
    pub(super) fn start(request: SyncRequest, log: &Log, outbox: &mut Outbox) -> Self {
        let round = request.round;
        let last = log.last();
        let in_history = log.contains(request.position);
        let snapshot = request.snapshot || log.entries_after(request.position).is_none();
        outbox.push(&Frame::SyncStart(SyncStart {
            round,
            last,
            snapshot,
            in_history,
        }));

        let sent = if snapshot { last } else { request.position };
        let state = if snapshot {
            ProgressState::Snapshot(SnapshotCursor::default())
        } else {
            ProgressState::CatchingUp
        };
        Self {
            round,
            start_index: sent.index,
            sent,
            state,
            lagging_until: 0,
            next_send: Time::IMMEDIATELY,
            delayed: false,
            sent_chunk: false,
        }
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    /// Returns the index of the last entry that was queued for the standby.
    pub(super) fn sent_index(&self) -> u64 {
        self.sent.index
    }

    pub(super) fn is_synced(&self) -> bool {
        self.acknowledged().is_some()
    }

    fn is_sending_snapshot(&self) -> bool {
        matches!(self.state, ProgressState::Snapshot(_))
    }

    fn acknowledged(&self) -> Option<u64> {
        match self.state {
            ProgressState::Synced { acknowledged } => Some(acknowledged),
            ProgressState::Snapshot(_) | ProgressState::CatchingUp => None,
        }
    }

    /// Returns the number of unacknowledged entries, excluding those that a snapshot replaces.
    pub(super) fn lag(&self, log: &Log) -> u64 {
        log.last()
            .index
            .saturating_sub(self.acknowledged().unwrap_or(self.start_index))
    }

    /// Returns the acknowledged index if the standby counts for `sync_standbys`.
    pub(super) fn counted_index(&self) -> Option<u64> {
        self.acknowledged()
            .filter(|index| *index >= self.lagging_until)
    }

    /// Stops counting the standby until it catches up, if it has not acknowledged `index`.
    pub(super) fn mark_lagging(&mut self, index: u64, log: &Log) {
        // A standby that is not synced has acknowledged `None`, which is below every index.
        if self.acknowledged() < Some(index) {
            // Require the whole log, not just `index`. Otherwise a slow standby would count again
            // while it is still behind, and delay the next replies too.
            self.lagging_until = log.last().index;
        }
    }

    /// Records an acknowledgement, unless it is stale. The first one marks the standby as synced.
    pub(super) fn acknowledge(&mut self, round: u64, position: Position) {
        // An acknowledgement from before or during a snapshot refers to the table that the snapshot
        // replaces. So accept one only when no snapshot is being sent, and only for an index
        // between the last acknowledgement, or the start of replication, and the last entry sent.
        let expected = self.acknowledged().unwrap_or(self.start_index)..=self.sent.index;
        let acknowledged = position.index;
        if round == self.round && !self.is_sending_snapshot() && expected.contains(&acknowledged) {
            self.state = ProgressState::Synced { acknowledged };
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.delayed.then_some(self.next_send)
    }

    /// Queues new entries and at most one snapshot chunk. The engine must have no unsealed records.
    ///
    /// Both are sent at most once per [`SEND_INTERVAL`], except that `urgent` entries are sent at
    /// once. If the next entry has left the backlog, this switches to a snapshot.
    pub(super) fn send(
        &mut self,
        cx: &ClusterContext<'_>,
        outbox: &mut Outbox,
        urgent: bool,
        chunk_bytes: usize,
    ) {
        debug_assert!(self.acknowledged() <= Some(self.sent.index));
        let now = cx.now.time;

        // Encoding the previous chunk may have taken longer than the interval. The next chunk would
        // then be due at once, before the node has read its sockets. So restart the interval now
        // that the encoding is over.
        if std::mem::take(&mut self.sent_chunk) {
            self.next_send = now.after(SEND_INTERVAL);
        }

        let due = now >= self.next_send;
        // Heartbeats and entries wait behind the queued chunks, so add a chunk only while less than
        // two chunks' worth of bytes is unsent.
        let wants_chunk = self.is_sending_snapshot() && outbox.unsent() < 2 * chunk_bytes;
        let wants_entries = self.sent != cx.log.last() && outbox.has_room();

        // Request a timer only for data that waits for the interval. Data that waits for room in
        // the outbox needs none, because the node flushes again when the socket accepts bytes.
        self.delayed = !due && (wants_chunk || (wants_entries && !urgent));
        let chunk_due = wants_chunk && due;
        let entries_due = wants_entries && (due || urgent);
        if !chunk_due && !entries_due {
            return;
        }
        // Urgent entries must not keep postponing a chunk.
        if due || !self.is_sending_snapshot() {
            self.next_send = now.after(SEND_INTERVAL);
        }

        let Some(entries) = cx.log.entries_after(self.sent) else {
            self.switch_to_snapshot(cx.log, outbox);
            return;
        };

        for entry in entries {
            if !outbox.has_room() {
                // Skip the chunk too. It would show changes whose entries the standby has not
                // received.
                return;
            }
            outbox.push(&Frame::Append(Append::new(now, self.sent, entry)));
            self.sent = entry.1.position;
        }

        if chunk_due {
            self.send_chunk(cx, outbox, chunk_bytes);
        }
    }

    /// Starts a snapshot within the same round, because the next entry has left the backlog.
    fn switch_to_snapshot(&mut self, log: &Log, outbox: &mut Outbox) {
        tracing::debug!(index = self.sent.index, "standby fell behind the backlog");

        // The standby is already replicating from this node, so it has nothing to merge.
        let request = SyncRequest {
            round: self.round,
            position: self.sent,
            snapshot: true,
            has_grants: false,
            split_brain: false,
        };
        *self = Self::start(request, log, outbox);
    }

    /// Queues the next chunk of the snapshot. Every entry in the log must have been queued.
    fn send_chunk(&mut self, cx: &ClusterContext<'_>, outbox: &mut Outbox, chunk_bytes: usize) {
        let ProgressState::Snapshot(cursor) = &mut self.state else {
            return;
        };

        if let Some(chunk) = cursor.next_chunk(cx.engine.table(), cx.now.time, chunk_bytes) {
            outbox.push(&Frame::SnapshotChunk(chunk));
        }
        if cursor.is_done() {
            self.state = ProgressState::CatchingUp;
        }
        self.sent_chunk = self.is_sending_snapshot();
    }
}
