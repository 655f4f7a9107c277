//! The messages of the election protocol.

use crate::cluster::{NodeId, NodeReport};
use crate::log::Position;
use serde::{Deserialize, Serialize};

/// How up to date a node's lock table is.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The last entry applied.
    pub position: Position,
    /// The oldest position from which another node can catch up from this one's backlog.
    pub base: Position,
    /// Whether this process has been active or has caught up with an active node. It stays set
    /// after a handoff and during a resync, and is cleared by stepping down or by an invalid entry.
    pub synced: bool,
}

impl ReplicaStatus {
    /// Returns whether this replica is as recent as `other`, or can fetch the difference from it.
    ///
    /// Indexes continue across terms, but a later term may have branched off before this replica's
    /// last entry. Only entries of the same term and node are known to share a history.
    pub(super) fn can_catch_up_with(&self, other: &Self) -> bool {
        let own = self.position;
        let target = other.position;
        let same_history = own.term == target.term && own.node == target.node;
        own >= target || (same_history && own.index >= other.base.index)
    }
}

/// A node's state, as reported to its peers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub enum NodeState {
    /// It has no replica and has not found an active node.
    #[default]
    Starting,
    /// It follows an active node or is looking for one.
    Standby,
    /// It is preparing to become active.
    Candidate,
    /// It is the active node.
    Active,
    /// It is the active node, but is completing a handoff or checking its leadership after a pause.
    Suspended,
    /// It is shutting down.
    Leaving,
}

/// A node's status, sent periodically and whenever it changes, except for the log's index and base.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Heartbeat {
    /// A random, nonzero id of the sender's process.
    pub incarnation: u64,
    /// The sender's state.
    pub state: NodeState,
    /// The highest term that the sender knows to be in use.
    pub term: u32,
    /// The highest term that clients have reported to nodes that were not active.
    pub client_reported_term: u32,
    /// The term in which the sender was promoted, or 0 if it is not active.
    pub promotion_term: u32,
    /// The active node and its incarnation. Unless `secondhand` is set, the sender names only
    /// itself or a node with which it is in direct contact.
    pub active: Option<(NodeId, u64)>,
    /// Whether the sender has no direct contact with `active`, and repeats another peer's report.
    /// Such a report is not passed on again.
    pub secondhand: bool,
    /// The sender's replica.
    pub replica: ReplicaStatus,
    /// Whether that replica is still the one that the sender recovered from its journal.
    pub recovered: bool,
    /// Whether the sender can be promoted: it can persist a term and is not excluded or leaving.
    pub eligible: bool,
    /// Whether the sender is behind with TLS handshakes, so that clients may be unable to reach it.
    pub overloaded: bool,
    /// Whether the sender's journal has failed, so that it rejects at least the long grants.
    pub journal_failed: bool,
    /// Whether the sender's last process may have made grants that its journal lacks, and that have
    /// yet to expire.
    pub may_lack_grants: bool,
    /// For the operator. The election ignores it, and it is filled in when the heartbeat is sent.
    pub report: NodeReport,
}

impl Heartbeat {
    /// Returns whether the sender is a standby of an active node other than `node`.
    pub(super) fn follows_other_than(&self, node: NodeId) -> bool {
        self.state == NodeState::Standby && self.active.is_some_and(|(active, _)| active != node)
    }

    /// Returns whether the sender's replica may have grants that only its promotion would preserve.
    /// That excludes a node that has stepped down, which merges its grants into any active node.
    pub(super) fn is_authoritative(&self) -> bool {
        self.replica.synced || self.recovered
    }
}

/// A step of a handoff, the counterpart of Raft's leadership transfer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum HandoffStep {
    /// Active to successor: persist a new term. The active node keeps serving meanwhile.
    Offer,
    /// Successor to active: the term is persisted, and every peer is connected or has failed.
    Ready,
    /// Active to successor: the log is frozen at this position. Take over on reaching it.
    Commit(Position),
    /// Successor to active: the successor is now active.
    Done,
    /// Active to successor: the handoff is cancelled.
    Abort,
}

/// The two ends of a probe that passes through a third node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct RelayedProbe {
    /// The node that started the probe.
    pub origin: NodeId,
    /// The node that is probed.
    pub target: NodeId,
    /// The attempt.
    pub round: u64,
}

/// An election message. The requester picks a new `round` for each attempt, and replies echo it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ElectionMessage {
    /// The sender's status.
    Heartbeat(Heartbeat),
    /// A step of a handoff.
    Handoff {
        /// The attempt.
        round: u64,
        /// The step.
        step: HandoffStep,
    },
    /// A candidate requests the entries that it missed.
    CatchUpRequest {
        /// The attempt.
        round: u64,
        /// The end of the candidate's log.
        position: Position,
    },
    /// An active node requests a reply, to learn the receiver's current status. The receiver sends
    /// a heartbeat whenever its status changes, and links are ordered. So the last heartbeat before
    /// the reply was still valid after the probe was sent.
    Probe {
        /// The attempt.
        round: u64,
    },
    /// An active node asks whether `target`, which it cannot reach, is active too. The receiver
    /// relays the probe, as in SWIM.
    IndirectProbe(RelayedProbe),
    /// The target of an indirect probe is active. The reply returns through the same relay.
    IndirectReply(RelayedProbe),
    /// Answers a probe, or follows the entries sent for a catch-up request.
    Reply {
        /// The attempt.
        round: u64,
    },
}
