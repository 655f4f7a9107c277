//! The interface between a replica and the application, besides the messages of
//! [`fairlock_engine::raft`].

use crate::port::PortState;
use bytes::Bytes;
use fairlock_engine::raft::RaftEvent;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The settings of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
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
pub trait PeerTransport: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> PeerTransport for T {}

/// An authenticated connection to or from a peer.
pub type Stream = Pin<Box<dyn PeerTransport>>;

/// A connection whose handshake is in progress.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>>;

/// The services that the application provides.
pub trait Host: Send + Sync {
    /// Connects to the peer whose own address is `address`, and to no other. The caller applies a
    /// timeout. The error is [`io::ErrorKind::InvalidData`] if a running peer rejects this node.
    fn connect(&self, address: &str) -> Connecting;

    /// Opens a TCP connection to the peer at `address` and closes it, without any handshake.
    ///
    /// The error is `TimedOut`, `ConnectionRefused`, `HostUnreachable` or `NetworkUnreachable` only
    /// if the peer's port did not accept the connection within `failure_timeout`. A failure of this
    /// node, such as a failed name lookup, must have another kind.
    fn test_dial(&self, address: &str) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

    /// Returns whether this node can accept new connections. Called often, and must not block.
    fn port_state(&self) -> PortState;

    /// Returns whether the peer at `address` is active or knows a leader, in either cluster mode.
    /// The caller applies a timeout.
    fn is_serving(&self, address: &str) -> Pin<Box<dyn Future<Output = bool> + Send>>;

    /// Builds the chunks of a snapshot from a history. Runs on a thread that may block.
    ///
    /// # Errors
    /// An error stops the replica.
    fn compact(&self, history: &History) -> io::Result<Vec<Bytes>>;
}

/// A committed change.
#[derive(Clone, Debug)]
pub struct Payload {
    /// When this node learned of the commit. For an entry from before this node's last restart, it
    /// is the time at which the node wrote the entry to its log.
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

/// A marker among the updates. The application drops it when it gets there, which shows the replica
/// that all earlier updates have been handled. No value is ever sent on this channel.
pub type Barrier = oneshot::Sender<Infallible>;

/// A message to the application.
#[derive(Debug)]
pub enum Update {
    /// Replace the state.
    Reset(History),
    /// Apply these changes.
    Apply(Vec<Payload>),
    /// Any other message. It is never [`RaftEvent::Reset`] or [`RaftEvent::Apply`]: only the
    /// application can decode payloads, so it builds those events from the two variants above.
    Event(RaftEvent),
    /// Drop this once the earlier updates have been handled.
    Barrier(Barrier),
}
