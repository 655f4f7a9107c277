//! The election's inputs and outputs.

use crate::cluster::{HandoffError, NodeId};
use crate::journal::JournalCondition;
use crate::log::Position;
use crate::priority::message::{ElectionMessage, ReplicaStatus};
use crate::time::Time;
use fairlock_protocol::Role;

/// An input to the election.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ElectionEvent {
    /// Time has passed.
    Tick,
    /// A message arrived from a peer.
    Received(NodeId, ElectionMessage),
    /// A connection to or from a peer changed state.
    Link(NodeId, LinkEvent),
    /// The term was fsynced.
    TermWritten(u32),
    /// The term could not be written.
    TermFailed(u32),
    /// The journal started or stopped rejecting grants.
    JournalChanged(JournalCondition),
    /// Whether this node's last process may have made grants that its journal lacks, and that have
    /// yet to expire (Durability 9).
    MayLackGrants(bool),
    /// Whether half of the term's tokens are used. The node keeps serving while it advances.
    LowOnTokens(bool),
    /// Whether to advance the term, because an absent peer may have used a later term (Fencing
    /// tokens 3). The node keeps serving meanwhile.
    RenewalDue(bool),
    /// A token of this term exists. An active node in a lower term freezes until it has advanced.
    TermSeen(u32),
    /// A client reported this term while this node was not active.
    TermReported(u32),
    /// Whether a client has reported a token that is newer than the local replica.
    ClientAhead(bool),
    /// The local replica changed.
    ReplicaChanged(ReplicaStatus),
    /// Answers [`Effect::Freeze`] with the end of the log.
    Frozen(Position),
    /// A configuration conflict began or ended. While it lasts, the node cannot serve or be
    /// promoted.
    Excluded(bool),
    /// This active node started or stopped waiting for the grants of a diverged peer.
    Merging(bool),
    /// This node started or stopped falling behind with TLS handshakes.
    Overloaded(bool),
    /// An administrator has asked this active node to hand off to the given node, which may be
    /// this node itself.
    HandoffRequested(NodeId),
    /// A graceful shutdown was requested.
    Shutdown,
    /// The node is leaving and its last client has disconnected.
    Drained,
    /// The process did not run for at least half of the failure timeout.
    PauseDetected,
}

/// A change in connectivity. Each node sends only on the connections that it dialed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LinkEvent {
    /// A dial and its handshake succeeded. The process that answered has this incarnation.
    Connected(u64),
    /// A dial was refused, so the peer's process is not running.
    Refused,
    /// A new connection closed before the peer answered the handshake.
    HandshakeAborted,
    /// The peer is running, but rejected this node's secret, peer list or version.
    Rejected,
    /// The connection to the peer closed. Messages may have been lost.
    OutboundClosed,
    /// The connection from the peer closed.
    InboundClosed,
}

/// How a node treats lock requests.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ServingMode {
    /// No active node is known. Requests are deferred.
    Defer,
    /// Requests are redirected to the active node.
    Redirect(NodeId),
    /// Requests are executed.
    Serve,
    /// The node is active, but defers requests and timers during a handoff, a term advance, a
    /// leadership check, a configuration conflict, a merge or the resolution of a split brain.
    Freeze,
    /// The node is about to exit. Requests are redirected to the successor, if there is one.
    Leave(Option<NodeId>),
}

/// Why a node becomes active.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PromotionReason {
    /// No live node has any state.
    Start,
    /// This node has the most recent state, and recovered it from its journal. Leases restart.
    Restart,
    /// The active node failed. Leases restart.
    Failover,
    /// The active node handed off. Leases keep their deadlines.
    Handoff,
}

/// An action that the election requires of its owner.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Effect {
    /// Send a message, or drop it if the peer is not connected.
    Send(NodeId, ElectionMessage),
    /// Dial a peer, and report the result as a [`LinkEvent`].
    Dial(NodeId),
    /// Persist a term, and report [`ElectionEvent::TermWritten`] or [`ElectionEvent::TermFailed`].
    WriteTerm(u32),
    /// Send any entries that follow `position`, and then [`ElectionMessage::Reply`].
    SendCatchUp {
        /// The candidate.
        to: NodeId,
        /// The round to echo.
        round: u64,
        /// The end of the candidate's log.
        position: Position,
    },
    /// Make the promotion that follows pause grants until this time (Durability 9).
    PauseGrants(Time),
    /// Like [`Self::PauseGrants`], but only until an absent peer has returned (Clustering 3).
    SkipPeer {
        /// The peer for which this node has stopped waiting.
        peer: NodeId,
        /// When the wait would have ended.
        until: Time,
    },
    /// Become the active node, and append an entry in the new term.
    Promote {
        /// The term for new tokens. It is already persisted.
        term: u32,
        /// The reason.
        reason: PromotionReason,
    },
    /// Issue tokens from this higher, persisted term.
    AdvanceTerm(u32),
    /// Replicate from the given node.
    Follow(NodeId),
    /// Stop being active, and merge this node's grants and releases into another active node.
    StepDown {
        /// The node that stays active, or that replaced this one and may have failed since.
        to: NodeId,
    },
    /// Stop being active, because the handoff is complete.
    Retire {
        /// The successor. It may have taken over by failover, without the whole log.
        to: NodeId,
    },
    /// Send the waiting replies, stop changing the lock table, flush the log to the standbys, and
    /// report [`ElectionEvent::Frozen`].
    Freeze,
    /// Answers [`ElectionEvent::HandoffRequested`], unless this node stops being active first.
    HandoffEnded(Result<(), HandoffError>),
    /// Switch to this serving mode.
    Mode(ServingMode),
    /// Exit the process.
    Exit,
    /// Log an event.
    Notice(Notice),
}

/// An event of interest to the operator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Notice {
    /// The node changed its role, or the active node that it follows.
    RoleChanged(RoleChange),
    /// Writing this term failed or timed out.
    TermWriteFailed(u32),
    /// A configuration conflict began or ended.
    Excluded(bool),
    /// The maximum term has been reached.
    TermsExhausted,
    /// The node takes over although its replica is not synced.
    PromotedUnsynced,
    /// The handoff to the given node was aborted.
    HandoffFailed(NodeId),
}

/// Why a node has its present role.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RoleChange {
    /// It became active.
    Promoted(PromotionReason),
    /// It started to follow an active node.
    FoundActive,
    /// It completed a handoff.
    HandedOff,
    /// It gave up its role in favour of a second active node.
    SteppedDown,
    /// It is shutting down.
    Leaving,
}

impl RoleChange {
    /// Returns the resulting role.
    pub fn role(self) -> Role {
        match self {
            Self::Promoted(_) => Role::Active,
            Self::FoundActive | Self::HandedOff | Self::SteppedDown => Role::Standby,
            Self::Leaving => Role::Leaving,
        }
    }

    /// Returns the reason to show to the operator.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Promoted(PromotionReason::Start) => "no active node and no previous state",
            Self::Promoted(PromotionReason::Restart) => "no active node and no newer replica",
            Self::Promoted(PromotionReason::Failover) => "active node failed",
            Self::Promoted(PromotionReason::Handoff) => "handoff from the active node",
            Self::FoundActive => "found an active node",
            Self::HandedOff => "handed off to a standby",
            Self::SteppedDown => "another node is also active",
            Self::Leaving => "shutdown requested",
        }
    }
}
