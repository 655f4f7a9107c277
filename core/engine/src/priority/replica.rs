//! The standby's side of replication.
//!
//! The *source* is the active node that this node follows. A *round* is one attempt to sync with
//! it, and passes through the [`SyncPhase`]s:
//!
//! 1. This node sends a [`SyncRequest`] with the end of its log, and repeats it until it is
//!    answered.
//! 2. If that position is not part of the source's history, this node first merges its table into
//!    the source. The snapshot that later replaces the table thus has its grants and tombstones
//!    (Clustering 13).
//! 3. The source sends a [`SyncStart`], and then the missing entries or a snapshot. A snapshot is
//!    loaded into a second table. Until it is complete, this node keeps its previous table and
//!    position, and can take over with them.
//! 4. This node applies and acknowledges new entries as they arrive.
//!
//! Lost frames and a change of source are both handled by starting a new round, which also repeats
//! an unfinished merge. A node that cannot reach the source merges through a *relay*, which is a
//! peer of both, but does not replicate.
//!
//! A new source may lack grants that this node has. If this node was active or synced, it therefore
//! defers client requests, and does not name the new source to clients until it has the source's
//! [`Confirmation`]. A node that was only a standby gives up after `failure_timeout`, and
//! redirects.

use super::frame::{Append, Frame, SyncRequest, SyncStart};
use super::merge::{MAX_PART_BYTES, MergeMessage, MergeSender, RETRY_INTERVAL};
use super::outbox::Outbox;
use crate::cluster::{ClusterConfig, ClusterContext, ClusterOutput, NodeId};
use crate::locks::{Engine, SnapshotLoader};
use crate::log::Position;
use crate::record::RecordError;
use crate::time::Time;
use fairlock_protocol::{ClusterId, Millis};

/// How far the local table can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Condition {
    /// It has caught up with an active node, or this node has been active and has not stepped down.
    Synced,
    /// It matches the log, but may be outdated or on the losing side of a split brain.
    Stale,
    /// It has locks from the journal. Their deadlines restarted at recovery, so a snapshot must
    /// replace the table before this node accepts a handoff, which promises exact deadlines. The
    /// locks may have expired long ago, so they are not merged (Durability 7).
    Recovered,
    /// An entry was only partly applied, so the table no longer matches the log and needs a
    /// snapshot.
    Inconsistent,
}

/// Whether the source has confirmed that it has this node's grants (Clustering 17).
#[derive(Clone, Copy)]
enum Confirmation {
    /// The source has confirmed it, or this node has no grants that need confirming.
    Settled,
    /// The confirmation is outstanding, and this node is a synced standby. Its clients wait until
    /// the deadline, and are then redirected anyway.
    Expected(Time),
    /// The confirmation is outstanding, and this node was active. Its waiters fail at the deadline,
    /// but no client is redirected even then.
    Required(Time),
}

/// The progress of the current round.
enum SyncPhase {
    /// Waiting for the source's answer to a sync request.
    Requesting,
    /// Sending this node's grants and releases to the source.
    Merging(MergeSender),
    /// The source has this node's grants, but is reachable only through a relay.
    Merged,
    /// Loading a snapshot, which reflects the entries up to `position`.
    Loading {
        loader: Box<SnapshotLoader>,
        position: Position,
    },
    /// Applying the entries up to the index at which the source's log ended when it answered.
    CatchingUp { target: u64 },
    /// Applying new entries as they arrive. `acknowledged` is the last position sent to the source.
    Streaming { acknowledged: Option<Position> },
}

/// Keeps the engine and the log in step with the active node.
///
/// Invariants:
///
/// - The table is the result of the log up to its last position, unless it is `Inconsistent`. An
///   entry is applied only if it names that position as its predecessor.
/// - The table and the log do not change during a merge.
/// - An entry from another peer ends the round, so only the source's can complete a sync.
/// - `round` changes with every restart, so answers to an earlier request are ignored. Entries and
///   chunks carry no round: the link is ordered, so they belong to the last `SyncStart`.
/// - `phase` belongs to the round, whereas `condition` outlives it. A synced standby therefore
///   stays eligible for a failover while it reconnects or loads a snapshot.
pub(super) struct LocalReplica {
    id: NodeId,
    /// The active node that this node follows.
    source: Option<NodeId>,
    /// The peer that relays this round's messages, if the source is unreachable.
    relay: Option<NodeId>,
    phase: SyncPhase,
    /// The `Loading` phases that were interrupted. Their tables are too large to drop on this
    /// thread, so they wait here for [`discard_interrupted`](Self::discard_interrupted).
    interrupted: Vec<SyncPhase>,
    condition: Condition,
    round: u64,
    /// The target size of a merge's parts.
    merge_bytes: usize,
    failure_timeout: Millis,
    confirmation: Confirmation,
    /// Whether this node has stepped down to end a split brain, and has not synced since.
    split_brain: bool,
    /// The earliest time for the next sync request.
    next_send: Time,
}

/// The result of applying an entry or a chunk: the output that journals the change, if there is
/// one. After an error, the caller must call [`LocalReplica::restart`].
pub(super) type Applied = Result<Option<ClusterOutput>, RecordError>;

impl LocalReplica {
    pub(super) fn new(cx: &ClusterContext<'_>, first_round: u64, config: &ClusterConfig) -> Self {
        let condition = if cx.engine.table().held() > 0 {
            Condition::Recovered
        } else {
            Condition::Stale
        };

        Self {
            id: config.membership.own_id(),
            source: None,
            relay: None,
            phase: SyncPhase::Requesting,
            interrupted: Vec::new(),
            condition,
            round: first_round,
            merge_bytes: config.snapshot_chunk_bytes.clamp(1, MAX_PART_BYTES),
            failure_timeout: config.timing.failure_timeout,
            confirmation: Confirmation::Settled,
            split_brain: false,
            next_send: Time::IMMEDIATELY,
        }
    }

    pub(super) fn source(&self) -> Option<NodeId> {
        self.source
    }

    pub(super) fn is_synced(&self) -> bool {
        self.condition == Condition::Synced
    }

    /// Returns the table's cluster ID. While a snapshot loads, clients are already redirected to
    /// its source, so the snapshot's ID applies.
    pub(super) fn cluster_id(&self, engine: &Engine) -> Option<ClusterId> {
        let incoming = match &self.phase {
            SyncPhase::Loading { loader, .. } => loader.cluster_id(),
            _ => None,
        };
        incoming.or_else(|| engine.table().cluster_id())
    }

    /// Returns whether the source is expected to confirm shortly that it has this node's grants.
    pub(super) fn awaits_confirmation(&self, now: Time) -> bool {
        match self.confirmation {
            Confirmation::Settled => false,
            Confirmation::Expected(deadline) | Confirmation::Required(deadline) => now < deadline,
        }
    }

    /// Returns whether clients may be sent to the source (Clustering 17).
    pub(super) fn allows_redirects(&self, now: Time) -> bool {
        !matches!(self.confirmation, Confirmation::Required(_)) && !self.awaits_confirmation(now)
    }

    /// Starts a new round with `source` as the active node.
    pub(super) fn follow(&mut self, now: Time, source: NodeId) {
        // The new source may lack grants that this node has, and would tell their holders that
        // their locks are lost. So hold back redirects until it confirms the grants
        // (Clustering 17).
        if self.source != Some(source) {
            self.source = Some(source);
            let deadline = now.after(self.failure_timeout);
            match self.confirmation {
                Confirmation::Required(_) => self.confirmation = Confirmation::Required(deadline),
                _ if self.is_synced() => self.confirmation = Confirmation::Expected(deadline),
                _ => {}
            }
        }

        self.restart();
    }

    /// Starts a new round, interrupting any partial merge or snapshot.
    pub(super) fn restart(&mut self) {
        self.reset_phase();
        self.round = self.round.wrapping_add(1);
        self.next_send = Time::IMMEDIATELY;
    }

    fn reset_phase(&mut self) {
        let previous = std::mem::replace(&mut self.phase, SyncPhase::Requesting);
        if matches!(previous, SyncPhase::Loading { .. }) {
            self.interrupted.push(previous);
        }
    }

    /// Passes the incomplete snapshots on, to be dropped in the background.
    pub(super) fn discard_interrupted(&mut self, engine: &mut Engine) {
        for phase in self.interrupted.drain(..) {
            engine.discard(phase);
        }
    }

    /// Stops following, because this node has become active.
    pub(super) fn promote(&mut self) {
        self.source = None;
        self.confirmation = Confirmation::Settled;
        self.reset_phase();
        self.condition = Condition::Synced;
        self.split_brain = false;
    }

    /// Marks the table as outdated, because this node has given way to another active one.
    pub(super) fn step_down(&mut self, now: Time, split_brain: bool) {
        self.split_brain = split_brain;
        self.condition = Condition::Stale;
        self.require_confirmation(now);
    }

    /// Withholds redirects until a source has this node's grants, however long that takes.
    pub(super) fn require_confirmation(&mut self, now: Time) {
        self.confirmation = Confirmation::Required(now.after(self.failure_timeout));
    }

    /// Returns the peer to which this node sends its replication frames: the source or a relay.
    ///
    /// `relay` is a peer that can reach the source, and is `None` if this node needs no relay or
    /// knows of none. Switching to another route starts a new round.
    pub(super) fn update_route(&mut self, relay: Option<NodeId>) -> Option<NodeId> {
        // A relay carries only merges. Once replication has started, there is nothing to merge and
        // entries may be in flight, so keep the round and its route.
        if self.awaits_sync_start() && self.relay != relay {
            self.relay = relay;
            self.restart();
        }
        self.source.map(|source| self.relay.unwrap_or(source))
    }

    /// Handles a merge message from the source.
    pub(super) fn handle_merge(&mut self, cx: &ClusterContext<'_>, message: MergeMessage) {
        let now = cx.now.time;
        let current = self.round;

        match (message, &mut self.phase) {
            (MergeMessage::Request { round, history }, SyncPhase::Requesting)
                if round == current =>
            {
                let recovered = self.condition == Condition::Recovered;
                tracing::debug!(recovered, "merging into the active node");
                self.phase = SyncPhase::Merging(MergeSender::new(cx, history, recovered));
            }
            (MergeMessage::Ack { round, parts }, SyncPhase::Merging(sender))
                if round == current =>
            {
                let progressed = sender.acknowledge(parts);
                // Extend the wait for the confirmation, so that its timeout limits a lack of
                // progress rather than the duration of a large merge.
                if progressed
                    && let Confirmation::Expected(deadline) | Confirmation::Required(deadline) =
                        &mut self.confirmation
                {
                    *deadline = now.after(self.failure_timeout);
                }
            }
            (MergeMessage::Abort { round }, SyncPhase::Merging(_)) if round == current => {
                tracing::debug!("the active node missed part of the merge, restarting");
                self.restart();
                // A suspended source aborts every round, so an immediate retry would spin.
                self.next_send = now.after(RETRY_INTERVAL);
            }
            (MergeMessage::Done { round }, SyncPhase::Requesting | SyncPhase::Merging(_))
                if round == current =>
            {
                self.confirmation = Confirmation::Settled;
                tracing::debug!("the active node confirmed this node's grants through a relay");
                self.phase = SyncPhase::Merged;
            }
            _ => {}
        }
    }

    fn awaits_sync_start(&self) -> bool {
        matches!(
            self.phase,
            SyncPhase::Requesting | SyncPhase::Merging(_) | SyncPhase::Merged
        )
    }

    /// Handles the source's answer to a sync request, and prepares for a snapshot or for entries.
    /// `active` is the source's address, which is only logged.
    pub(super) fn start(&mut self, cx: &ClusterContext<'_>, start: SyncStart, active: &str) {
        if start.round != self.round {
            return;
        }

        // The source starts replication only once it has this node's history or its merge.
        self.confirmation = Confirmation::Settled;

        if self.condition == Condition::Recovered && !start.in_history {
            let held = cx.engine.table().held();
            tracing::warn!(
                held,
                active,
                "replacing recovered locks with the active node's state"
            );
        }

        let snapshot = start.snapshot;
        tracing::debug!(
            active,
            index = cx.log.last().index,
            last = start.last.index,
            snapshot,
            "replication started"
        );

        // If this node falls out of the source's backlog, the source sends another `SyncStart` in
        // the same round. So there may be an incomplete snapshot to discard.
        self.reset_phase();
        if snapshot {
            self.phase = SyncPhase::Loading {
                loader: Box::default(),
                position: start.last,
            };
        } else {
            self.phase = SyncPhase::CatchingUp {
                target: start.last.index,
            };
            self.check_caught_up(cx);
        }
    }

    /// Loads a chunk of the snapshot, and installs the table after the last one.
    pub(super) fn load_chunk(&mut self, cx: &mut ClusterContext<'_>, chunk: &[u8]) -> Applied {
        let SyncPhase::Loading { loader, position } = &mut self.phase else {
            return Ok(None);
        };

        let position = *position;
        loader.load_chunk(cx.now.time, position.index, chunk)?;
        if !loader.is_complete() {
            return Ok(None);
        }

        let table = std::mem::take(loader).finish()?;
        cx.engine.install(table);
        cx.log.reset(position);
        self.start_streaming();
        Ok(Some(ClusterOutput::SnapshotInstalled(position)))
    }

    /// Handles an entry from the source.
    pub(super) fn append(&mut self, cx: &mut ClusterContext<'_>, append: Append) -> Applied {
        match &mut self.phase {
            // Left over from an earlier round.
            SyncPhase::Requesting | SyncPhase::Merging(_) | SyncPhase::Merged => Ok(None),
            // The source keeps serving during a snapshot. Its entries update the chunks that have
            // arrived, and reach neither the old table nor the journal.
            SyncPhase::Loading { loader, position } if append.previous == *position => {
                *position = append.entry.position;
                loader.apply(
                    append.created(cx.now.time),
                    position.index,
                    &append.entry.payload,
                )?;
                Ok(None)
            }
            // The source sends no duplicates, so a mismatch is a gap that only a new round closes.
            SyncPhase::Loading { .. } => Err(RecordError::Inconsistent),
            _ if append.previous == cx.log.last() => self.apply(cx, append),
            _ => Err(RecordError::Inconsistent),
        }
    }

    /// Applies an entry that this node has requested from a peer as a candidate, if it continues
    /// the log. Such an entry is no part of the current round, and applying it ends that round.
    pub(super) fn append_from_peer(
        &mut self,
        cx: &mut ClusterContext<'_>,
        append: Append,
    ) -> Applied {
        // A candidate asks several peers for the same entries, so a mismatch is no error here.
        if append.previous != cx.log.last() {
            return Ok(None);
        }

        // The source may not have this entry, so the position in this round's sync request no
        // longer describes this node. Start a new round, which reports the new position.
        self.restart();
        self.apply(cx, append)
    }

    /// Applies an entry that continues the log to the table, and appends it to the log. An
    /// inconsistent table ignores entries until a snapshot replaces it.
    fn apply(&mut self, cx: &mut ClusterContext<'_>, append: Append) -> Applied {
        if self.condition == Condition::Inconsistent {
            return Ok(None);
        }

        let created = append.created(cx.now.time);
        if let Err(error) = cx.engine.apply(created, &append.entry.payload) {
            self.condition = Condition::Inconsistent;
            return Err(error);
        }

        cx.log.append(created, append.entry.clone());
        self.check_caught_up(cx);
        Ok(Some(ClusterOutput::Append(append.entry)))
    }

    /// Queues the sync request, merge part or acknowledgement that is due.
    ///
    /// Returns when the next one is due, or `None` if that depends on input: a frame from the
    /// source, or room in the outbox.
    pub(super) fn send(&mut self, cx: &ClusterContext<'_>, outbox: &mut Outbox) -> Option<Time> {
        let from = self.id;
        let to = self.source?;
        let merge = |message| Frame::Merge { from, to, message };

        let now = cx.now.time;
        let round = self.round;
        let position = cx.log.last();

        match &mut self.phase {
            // The source takes the first acknowledgement to mean that this node is synced, so send
            // none before that is true.
            SyncPhase::Merged | SyncPhase::Loading { .. } | SyncPhase::CatchingUp { .. } => None,
            SyncPhase::Streaming { acknowledged } if *acknowledged == Some(position) => None,
            _ if !outbox.has_room() => None,
            SyncPhase::Merging(sender) => {
                if now >= sender.next_send() {
                    let part = sender.next_part(cx, round, self.merge_bytes);
                    outbox.push(&merge(MergeMessage::Part(part)));
                }
                Some(sender.next_send())
            }
            SyncPhase::Requesting if now < self.next_send => Some(self.next_send),
            SyncPhase::Requesting => {
                let request = self.request(cx);
                let frame = match self.relay {
                    Some(_) => merge(MergeMessage::Offer(request)),
                    None => Frame::SyncRequest(request),
                };
                outbox.push(&frame);
                self.next_send = now.after(RETRY_INTERVAL);
                Some(self.next_send)
            }
            // Only the source knows whether a reply waits for this, so never delay it.
            SyncPhase::Streaming { acknowledged } => {
                outbox.push(&Frame::Ack { round, position });
                *acknowledged = Some(position);
                None
            }
        }
    }

    fn request(&self, cx: &ClusterContext<'_>) -> SyncRequest {
        let recovered = self.condition == Condition::Recovered;
        SyncRequest {
            round: self.round,
            position: cx.log.last(),
            snapshot: recovered || self.condition == Condition::Inconsistent,
            has_grants: !recovered && cx.engine.table().held() > 0,
            split_brain: self.split_brain,
        }
    }

    /// Marks the replica as synced if it was catching up and has reached its target.
    fn check_caught_up(&mut self, cx: &ClusterContext<'_>) {
        if matches!(self.phase, SyncPhase::CatchingUp { target } if cx.log.last().index >= target) {
            self.start_streaming();
        }
    }

    fn start_streaming(&mut self) {
        tracing::debug!("replica is synced");
        self.phase = SyncPhase::Streaming { acknowledged: None };
        self.condition = Condition::Synced;
        self.split_brain = false;
    }
}
