//! The standby's side of replication.
//!
//! A snapshot is loaded into a second table. Until it is complete, the node keeps its previous
//! table and position, and can take over with them.

use super::frame::{Append, Frame, SyncRequest, SyncStart};
use super::io::{Context, Output};
use super::membership::NodeId;
use super::outbox::Outbox;
use crate::engine::SnapshotLoader;
use crate::log::Position;
use crate::record::RecordError;
use crate::time::Time;
use fairlock_protocol::Millis;

/// How often an unanswered request is repeated. The active node ignores duplicates.
const RETRY_INTERVAL: Millis = Millis(250);

/// How far the local table can be trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Condition {
    /// It has caught up with an active node, or this node is or was that node.
    Synced,
    /// It matches the log, but may be outdated or on the losing side of a split brain.
    Stale,
    /// It has locks from the journal. Their deadlines restarted at recovery, so it must be replaced
    /// before this node accepts a handoff, which promises exact deadlines.
    Recovered,
    /// An entry was only partly applied.
    Inconsistent,
}

enum State {
    Requesting,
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
    /// The earliest time for the next request or acknowledgement.
    next_send: Time,
}

/// A change for the journal, if any. After an error the replica must be restarted.
pub(super) type Applied = Result<Option<Output>, RecordError>;

impl Replica {
    pub(super) fn new(cx: &Context<'_>, first_round: u64, ack_interval: Millis) -> Self {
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
            ack_interval,
            next_send: Time(0),
        }
    }

    pub(super) fn source(&self) -> Option<NodeId> {
        self.source
    }

    pub(super) fn is_synced(&self) -> bool {
        self.condition == Condition::Synced
    }

    /// Starts a new round with `source`, abandoning any partial snapshot.
    pub(super) fn follow(&mut self, source: NodeId) {
        self.source = Some(source);
        self.state = State::Requesting;
        self.round = self.round.wrapping_add(1);
        self.next_send = Time(0);
    }

    pub(super) fn promote(&mut self) {
        self.source = None;
        self.state = State::Requesting;
        self.condition = Condition::Synced;
    }

    pub(super) fn step_down(&mut self) {
        self.condition = Condition::Stale;
    }

    /// Handles the answer to a request. `active` is the sender's address.
    pub(super) fn start(&mut self, cx: &Context<'_>, start: SyncStart, active: &str) {
        if start.round != self.round {
            return;
        }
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
            State::Requesting => Ok(None),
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
            State::Requesting => {
                let snapshot = matches!(
                    self.condition,
                    Condition::Recovered | Condition::Inconsistent
                );
                outbox.push(&Frame::SyncRequest(SyncRequest {
                    round,
                    position,
                    snapshot,
                }));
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
