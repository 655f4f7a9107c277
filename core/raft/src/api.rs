//! The interface between a replica and the application.
//!
//! An *epoch* is one uninterrupted period of leadership. A Raft term can have several.

use bytes::Bytes;
use fairlock_state::cluster::HandoffError;
use fairlock_state::engine::Histogram;
use std::io;
use std::pin::Pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

/// The settings of one replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// The address at which peers reach this node.
    pub address: String,
    /// The address at which clients reach this node.
    pub advertise: String,
    /// The members of a new cluster in priority order, including this node.
    pub peers: Vec<String>,
    /// The interval between heartbeats. At most a third of `failure_timeout`.
    pub heartbeat_interval: Duration,
    /// The silence after which a peer or a quorum counts as lost.
    pub failure_timeout: Duration,
    /// How long a higher-priority voter must be synced to take over. `None` disables preemption.
    pub preempt_delay: Option<Duration>,
    /// The log is compacted when it exceeds both this size and the size of the snapshot.
    pub compaction_bytes: usize,
    /// The size of the compacted entries that the log keeps for lagging followers.
    pub retained_bytes: usize,
}

/// A byte stream.
pub trait Transport: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Transport for T {}

/// An authenticated connection to or from a peer.
pub type Stream = Pin<Box<dyn Transport>>;

/// A connection whose handshake is in progress.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>>;

/// The services that the application provides.
pub trait Host: Send + Sync {
    /// Connects to the peer whose own address is `address`, and to no other. The caller applies a
    /// timeout. The error is [`io::ErrorKind::InvalidData`] if a running peer rejects this node.
    fn connect(&self, address: &str) -> Connecting;

    /// Builds the chunks of a snapshot from a history. Runs on a thread that may block.
    ///
    /// # Errors
    /// An error stops the replica.
    fn compact(&self, history: &History) -> io::Result<Vec<Bytes>>;
}

/// A committed change.
#[derive(Clone, Debug)]
pub struct Payload {
    /// When this node learned of the commit or, for an entry from before a restart, wrote it.
    pub time: Instant,
    /// The proposed bytes.
    pub data: Bytes,
}

/// The committed state.
#[derive(Debug)]
pub struct History {
    /// The chunks of the last snapshot. Empty if there is none.
    pub snapshot: Vec<Bytes>,
    /// When this node stored the snapshot.
    pub snapshot_time: Instant,
    /// The changes since the snapshot.
    pub payloads: Vec<Payload>,
}

/// A message from the application.
#[derive(Debug)]
pub enum Request {
    /// Commits a payload in an epoch. An empty one confirms leadership. The next proposal must wait
    /// for [`Event::Committed`].
    Propose {
        /// The epoch in which the changes were made. They are ignored if it has ended.
        epoch: u64,
        /// The encoded changes.
        data: Bytes,
    },
    /// Answers [`Event::Freeze`]: all changes of this epoch are committed, and no more will follow.
    Frozen {
        /// The epoch that is ending.
        epoch: u64,
    },
    /// Changes the membership. The next change must wait for [`Event::MembershipChanged`].
    Change(Change),
    /// Transfers leadership to a voter. If that is this node, suspends preemption instead, until
    /// another node leads.
    Handoff {
        /// The epoch of the request. It is ignored if that has ended.
        epoch: u64,
        /// The voter's ID.
        target: u64,
    },
    /// Answers [`Event::Barrier`].
    Applied,
    /// Transfers leadership, now and whenever this node gains it again.
    Leave,
}

/// A message to the application.
#[derive(Debug)]
pub enum Event {
    /// Replace the state.
    Reset(History),
    /// Apply these changes.
    Apply(Vec<Payload>),
    /// The state is current, and this node is the leader.
    BecameLeader {
        /// The new epoch.
        epoch: u64,
    },
    /// A majority has fsynced the proposal.
    Committed,
    /// Stop changing the state, because leadership is about to be transferred.
    Freeze,
    /// The epoch has ended. The outcome of a pending proposal is unknown.
    SteppedDown,
    /// The status has changed.
    Status(Status),
    /// The result of [`Request::Change`].
    MembershipChanged(Result<(), ChangeError>),
    /// Answers [`Request::Handoff`], unless the epoch ends first.
    HandoffEnded(Result<(), HandoffError>),
    /// Send [`Request::Applied`] once all earlier events have taken effect.
    Barrier,
}

/// A membership change.
#[derive(Clone, Debug)]
pub enum Change {
    /// Adds the running node at this address, replacing any earlier member there.
    Add(String),
    /// Removes the member at this address, if there is one.
    Remove(String),
}

/// The reason why a membership change did not complete.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The change is invalid or unsafe, and had no effect.
    #[error("{0}")]
    Refused(String),
    /// The change may still take effect.
    #[error("membership change was interrupted")]
    Interrupted,
}

/// The cluster as seen from this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The random ID of the cluster, once this node has formed or joined one.
    pub cluster_id: Option<u64>,
    /// The Raft term.
    pub term: u64,
    /// The index of the last entry known to be committed.
    pub commit_index: u64,
    /// The index of the last entry in the snapshot.
    pub snapshot_index: u64,
    /// Whether this node leads a majority or is in contact with a leader.
    pub has_quorum: bool,
    /// Whether this node has a quorum and has applied all but the latest commits.
    pub synced: bool,
    /// Why this node is unfit to lead, unless it merely has no quorum.
    pub fault: Option<&'static str>,
    /// Whether this node is known not to be a member. False while it recovers its log.
    pub needs_membership: bool,
    /// Whether [`Request::Handoff`] keeps higher-priority voters from taking over.
    pub preemption_suspended: bool,
    /// The advertised address of the leader, if it is another node.
    pub leader: Option<String>,
    /// The members in priority order.
    pub members: Vec<MemberStatus>,
    /// The time to write and fsync each group of log entries and votes.
    pub fsync_times: Box<Histogram>,
}

/// One member as seen from this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberStatus {
    /// The random ID of its storage.
    pub id: u64,
    /// The address for peers.
    pub address: String,
    /// The address for clients.
    pub advertise: String,
    /// Whether it is this node.
    pub is_self: bool,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// False for a learner.
    pub is_voter: bool,
    /// Known only on the leader.
    pub progress: Option<Progress>,
}

/// The state of replication to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Whether it has responded within `failure_timeout`.
    pub alive: bool,
    /// Whether it is alive, and both its log and its application are close to the leader's.
    pub synced: bool,
    /// Whether it reports that it can connect to a majority.
    pub connected: bool,
    /// The number of entries that it has not acknowledged.
    pub lag: u64,
}

impl MemberStatus {
    pub(crate) fn is_synced(&self) -> bool {
        self.progress
            .is_some_and(|progress| progress.synced && progress.connected)
    }
}
