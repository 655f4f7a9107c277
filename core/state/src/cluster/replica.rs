//! The standby's side of replication.
//!
//! A snapshot is loaded into a second table. Until it is complete, the node keeps its previous
//! table and position, and can take over with them.
//!
//! A table that is not part of the active node's history is merged into that node first, so the
//! snapshot that replaces it has its grants and tombstones (Clustering 13). Every round starts the
//! merge again, which covers lost frames and a change of active node.

use super::config::ClusterConfig;
use super::frame::{Append, Frame, SyncRequest, SyncStart};
use super::io::{Context, Output};
use super::membership::NodeId;
use super::outbox::Outbox;
use crate::engine::{Engine, SnapshotLoader};
use crate::log::Position;
use crate::record::{Record, RecordError};
use crate::time::Time;
use fairlock_protocol::{ClusterId, Millis};

/// How often an unanswered request is repeated. The active node ignores duplicates.
const RETRY_INTERVAL: Millis = Millis(250);
/// Batches acknowledgements that no reply is waiting for. Each costs the active node a read.
pub(super) const ACK_INTERVAL: Millis = Millis(5);
/// Small enough to cross a slow link before it is repeated.
const MAX_MERGE_BYTES: usize = 32 << 10;

/// How far the local table can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Condition {
    /// It has caught up with an active node, or this node is or was that node.
    Synced,
    /// It matches the log, but may be outdated or on the losing side of a split brain.
    Stale,
    /// It has locks from the journal. Their deadlines restarted at recovery, so it must be replaced
    /// before this node accepts a handoff, which promises exact deadlines. They may have expired
    /// long ago, so they are not merged (Durability 7).
    Recovered,
    /// An entry was only partly applied.
    Inconsistent,
}

enum State {
    Requesting,
    Merging {
        offset: usize,
    },
    Loading {
        loader: Box<SnapshotLoader>,
        position: Position,
    },
    CatchingUp {
        target: u64,
    },
    Streaming {
        acknowledged: Option<Position>,
    },
}

/// Keeps the engine and the log in step with the active node.
pub(super) struct Replica {
    source: Option<NodeId>,
    state: State,
    condition: Condition,
    round: u64,
    ack_interval: Millis,
    merge_bytes: usize,
    failure_timeout: Millis,
    /// Until when clients wait for a new source to confirm that it has this node's grants.
    confirm_by: Option<Time>,
    /// This node was active, and no source has confirmed that yet.
    unconfirmed: bool,
    /// The earliest time for the next request or acknowledgement.
    next_send: Time,
}

/// A change for the journal, if any. After an error the replica must be restarted.
pub(super) type Applied = Result<Option<Output>, RecordError>;

impl Replica {
    pub(super) fn new(cx: &Context<'_>, first_round: u64, config: &ClusterConfig) -> Self {
        let recovered = cx.engine.table().held() > 0;
        Self {
            source: None,
            state: State::Requesting,
            condition: if recovered {
                Condition::Recovered
            } else {
                Condition::Stale
            },
            round: first_round,
            ack_interval: match config.sync_standbys {
                0 => ACK_INTERVAL,
                _ => Millis(0),
            },
            merge_bytes: config.snapshot_chunk_bytes.clamp(1, MAX_MERGE_BYTES),
            failure_timeout: config.timing.failure_timeout,
            confirm_by: None,
            unconfirmed: false,
            next_send: Time(0),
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
        let incoming = match &self.state {
            State::Loading { loader, .. } => loader.cluster_id(),
            _ => None,
        };
        incoming.or_else(|| engine.table().cluster_id())
    }

    /// Returns whether the source is expected to confirm shortly that it has this node's grants.
    pub(super) fn awaits_confirmation(&self, now: Time) -> bool {
        self.confirm_by.is_some_and(|deadline| now < deadline)
    }

    /// Returns whether clients may be sent to the source (Clustering 18).
    pub(super) fn allows_redirects(&self, now: Time) -> bool {
        !self.unconfirmed && !self.awaits_confirmation(now)
    }

    pub(super) fn follow(&mut self, now: Time, source: NodeId) {
        if self.source.replace(source) != Some(source) && (self.is_synced() || self.unconfirmed) {
            self.confirm_by = Some(now.after(self.failure_timeout));
        }
        self.restart();
    }

    /// Starts a new round, abandoning any partial merge or snapshot.
    pub(super) fn restart(&mut self) {
        self.state = State::Requesting;
        self.round = self.round.wrapping_add(1);
        self.next_send = Time(0);
    }

    pub(super) fn promote(&mut self) {
        self.source = None;
        (self.confirm_by, self.unconfirmed) = (None, false);
        self.state = State::Requesting;
        self.condition = Condition::Synced;
    }

    pub(super) fn step_down(&mut self) {
        self.condition = Condition::Stale;
        self.require_confirmation();
    }

    /// Withholds redirects until a source has this node's grants, however long that takes.
    pub(super) fn require_confirmation(&mut self) {
        self.unconfirmed = true;
    }

    /// Handles the source's request for the next part of the table.
    pub(super) fn merge_from(&mut self, now: Time, round: u64, offset: usize) {
        let advances = match self.state {
            State::Requesting => true,
            State::Merging { offset: current } => offset > current,
            _ => false,
        };
        if round == self.round && advances {
            self.state = State::Merging { offset };
            self.confirm_by = self.confirm_by.and(Some(now.after(self.failure_timeout)));
            self.next_send = Time(0);
        }
    }

    /// Handles the answer to a request. `active` is the sender's address.
    pub(super) fn start(&mut self, cx: &Context<'_>, start: SyncStart, active: &str) {
        if start.round != self.round {
            return;
        }
        (self.confirm_by, self.unconfirmed) = (None, false);
        if self.condition == Condition::Recovered && !start.in_history {
            let held = cx.engine.table().held();
            tracing::warn!(
                held,
                active,
                "replacing recovered locks with the active node's state"
            );
        }
        if start.snapshot {
            self.state = State::Loading {
                loader: Box::default(),
                position: start.last,
            };
        } else {
            self.state = State::CatchingUp {
                target: start.last.index,
            };
            self.check_caught_up(cx);
        }
    }

    pub(super) fn load_chunk(&mut self, cx: &mut Context<'_>, chunk: &[u8]) -> Applied {
        let State::Loading { loader, position } = &mut self.state else {
            return Ok(None);
        };
        let position = *position;
        loader.load_chunk(cx.now.time, position.index, chunk)?;
        if !loader.is_complete() {
            return Ok(None);
        }
        cx.engine.install(std::mem::take(loader).finish()?);
        cx.log.reset(position);
        self.start_streaming();
        Ok(Some(Output::SnapshotInstalled(position)))
    }

    /// Handles an entry from the source.
    pub(super) fn append(&mut self, cx: &mut Context<'_>, append: Append) -> Applied {
        match &mut self.state {
            // Left over from an earlier round.
            State::Requesting | State::Merging { .. } => Ok(None),
            State::Loading { loader, position } if append.previous == *position => {
                *position = append.entry.position;
                loader.apply(
                    append.created(cx.now.time),
                    position.index,
                    &append.entry.payload,
                )?;
                Ok(None)
            }
            State::Loading { .. } => Err(RecordError::Inconsistent),
            _ if append.previous == cx.log.last() => self.catch_up(cx, append),
            _ => Err(RecordError::Inconsistent),
        }
    }

    /// Applies an entry from any peer if it continues the log.
    pub(super) fn catch_up(&mut self, cx: &mut Context<'_>, append: Append) -> Applied {
        if append.previous != cx.log.last() || self.condition == Condition::Inconsistent {
            return Ok(None);
        }
        if matches!(self.state, State::Merging { .. } | State::Loading { .. }) {
            // The source may not have this entry.
            self.restart();
        }
        let created = append.created(cx.now.time);
        if let Err(error) = cx.engine.apply(created, &append.entry.payload) {
            self.condition = Condition::Inconsistent;
            return Err(error);
        }
        cx.log.append(created, append.entry.clone());
        self.check_caught_up(cx);
        Ok(Some(Output::Append(append.entry)))
    }

    /// Queues the request or acknowledgement that is due, and returns when to call again.
    pub(super) fn send(&mut self, cx: &Context<'_>, outbox: &mut Outbox) -> Option<Time> {
        let (now, round, position) = (cx.now.time, self.round, cx.log.last());
        match &mut self.state {
            State::Loading { .. } | State::CatchingUp { .. } => None,
            State::Streaming { acknowledged } if *acknowledged == Some(position) => None,
            _ if !outbox.has_room() => None,
            _ if now < self.next_send => Some(self.next_send),
            State::Requesting | State::Merging { .. } => {
                outbox.push(&self.request(cx));
                self.next_send = now.after(RETRY_INTERVAL);
                Some(self.next_send)
            }
            State::Streaming { acknowledged } => {
                outbox.push(&Frame::Ack { round, position });
                *acknowledged = Some(position);
                self.next_send = now.after(self.ack_interval);
                None
            }
        }
    }

    /// Returns the request to replicate, with the part of the table that the source asked for.
    fn request(&self, cx: &Context<'_>) -> Frame {
        let recovered = self.condition == Condition::Recovered;
        let request = SyncRequest {
            round: self.round,
            position: cx.log.last(),
            snapshot: recovered || self.condition == Condition::Inconsistent,
        };
        let State::Merging { offset } = self.state else {
            return Frame::SyncRequest(request);
        };
        let all = cx.engine.table().merge_records(cx.now.time, offset);
        let mut rest = all.filter(|(_, record)| match record {
            Record::Granted(grant) => !recovered || grant.retained.is_some(),
            _ => true,
        });
        let mut records = Vec::new();
        while records.len() < self.merge_bytes
            && let Some((_, record)) = rest.next()
        {
            record.encode(&mut records);
        }
        Frame::Merge {
            request,
            records: records.into(),
            next: rest.next().map(|(offset, _)| offset),
        }
    }

    fn check_caught_up(&mut self, cx: &Context<'_>) {
        if matches!(self.state, State::CatchingUp { target } if cx.log.last().index >= target) {
            self.start_streaming();
        }
    }

    fn start_streaming(&mut self) {
        self.state = State::Streaming { acknowledged: None };
        self.condition = Condition::Synced;
        self.next_send = Time(0);
    }
}
