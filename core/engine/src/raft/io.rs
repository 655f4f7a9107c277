//! The messages between a node and the replicated log that its driver runs.
//!
//! An *epoch* is one uninterrupted period of leadership. A Raft term can have several. An epoch
//! starts with [`RaftEvent::BecameLeader`] and ends with [`RaftEvent::SteppedDown`]. In between,
//! the node sends one [`RaftRequest::Propose`] at a time, and waits for [`RaftEvent::Committed`].
//!
//! Before a planned transfer of the leadership, the log sends [`RaftEvent::Freeze`]. The node stops
//! making changes, commits the remaining ones, and answers with [`RaftRequest::Frozen`].

use crate::cluster::{ChangeError, DialFailure, HandoffError, NodeReport};
use crate::locks::{Histogram, LockTable};
use crate::time::Time;
use bytes::Bytes;
use fairlock_protocol::{ClusterId, MemberHealth, MemberRole};

/// A message from the log.
#[derive(Debug)]
pub enum RaftEvent {
    /// The committed table, which replaces this node's.
    Reset(Box<LockTable>),
    /// Committed payloads, each with the time at which it arrived.
    Apply(Vec<(Time, Bytes)>),
    /// The table is current, and this node is the leader.
    BecameLeader {
        /// The new epoch.
        epoch: u64,
    },
    /// A majority has fsynced the proposal or, if it was empty, has confirmed the leadership.
    Committed,
    /// Leadership will be transferred after [`RaftRequest::Frozen`].
    Freeze,
    /// The epoch has ended. Unless the node was frozen, [`RaftEvent::Reset`] follows.
    SteppedDown,
    /// The status has changed.
    Status(RaftStatus),
    /// The result of [`RaftRequest::Change`].
    MembershipChanged(Result<(), ChangeError>),
    /// Answers [`RaftRequest::Handoff`], unless the epoch ends first.
    HandoffEnded(Result<(), HandoffError>),
}

/// A message to the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RaftRequest {
    /// Commit a payload in this epoch. At most one is pending. An empty one is not stored: the log
    /// only confirms that no other epoch had begun when it was proposed.
    Propose {
        /// The epoch in which the changes were made. They are ignored if it has ended.
        epoch: u64,
        /// The encoded changes.
        data: Bytes,
    },
    /// All changes of this epoch are committed, and no more will follow.
    Frozen {
        /// The epoch that is ending.
        epoch: u64,
    },
    /// Change the membership. At most one change or handoff is pending.
    Change(MembershipChange),
    /// Transfer the leadership to a voter. If that is this node, suspend preemption instead.
    Handoff {
        /// The epoch of the request. It is ignored if that has ended.
        epoch: u64,
        /// The voter's ID.
        target: u64,
    },
    /// Whether the node is behind with TLS handshakes, and should leave the leadership to others.
    Overloaded(bool),
    /// What to add to this node's probes from now on.
    Report(NodeReport),
    /// The node is shutting down. Transfer the leadership, now and whenever it is gained again.
    Leave,
}

/// A change of the members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipChange {
    /// Adds the running node at this address, replacing any earlier member there.
    Add(String),
    /// Removes the member at this address, if there is one.
    Remove(String),
}

/// A Raft cluster as seen from this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftStatus {
    /// The ID of the cluster, once this node has formed or joined one.
    pub cluster_id: Option<ClusterId>,
    /// The Raft term, which is unrelated to the term of fencing tokens.
    pub term: u64,
    /// The index of the last entry known to be committed.
    pub commit_index: u64,
    /// The index of the last entry in the snapshot.
    pub snapshot_index: u64,
    /// Whether this node leads a majority or is in contact with a leader.
    pub has_quorum: bool,
    /// Whether this node has a quorum and has applied all but the latest commits.
    pub synced: bool,
    /// Why this node is unfit to lead, unless it merely has no quorum. A leader with a lasting
    /// fault gives up its role.
    pub fault: Option<&'static str>,
    /// Whether this node is known not to be a member. False while it recovers its log.
    pub needs_membership: bool,
    /// Whether an administrator's handoff keeps higher-priority voters from taking over.
    pub preemption_suspended: bool,
    /// The advertised address of the leader, if it is another node.
    pub leader: Option<String>,
    /// The committed members in priority order. Empty until this node has joined.
    pub members: Vec<MemberStatus>,
    /// The running members to which this node cannot connect or, until it has joined a cluster, the
    /// first such peer, running or not.
    pub dial_failures: Vec<DialFailure>,
    /// The time to write and fsync each group of log entries and votes.
    pub fsync_times: Box<Histogram>,
}

impl RaftStatus {
    /// Returns the number of members that vote.
    pub fn voters(&self) -> u64 {
        let voters = self.members.iter().filter(|member| member.is_voter());
        voters.count() as u64
    }
}

/// One member as seen from this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The random ID of its data directory.
    pub id: u64,
    /// The address for peers.
    pub address: String,
    /// The address for clients.
    pub advertise: String,
    /// Leader, follower or learner.
    pub role: MemberRole,
    /// Whether it is this node.
    pub is_self: bool,
    /// Whether it has recently answered or sent a probe.
    pub is_reachable: bool,
    /// Known only on the leader.
    pub health: Option<MemberHealth>,
    /// How many entries it has not acknowledged. Known only on the leader.
    pub lag: Option<u64>,
    /// What its recent probe has reported, if it is a peer that has sent one.
    pub report: Option<NodeReport>,
}

impl MemberStatus {
    /// Returns whether it votes and can lead.
    pub fn is_voter(&self) -> bool {
        self.role != MemberRole::Learner
    }

    /// Returns whether it keeps up with the leader and can connect to a majority.
    pub fn is_synced(&self) -> bool {
        self.health == Some(MemberHealth::Synced)
    }
}
