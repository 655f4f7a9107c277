//! What the checkers observe: faults, client traffic, and the locks that applications hold.

use crate::fault::Crash;
use crate::network::Socket;
use crate::time::Micros;
use fairlock_engine::log::Position;
use fairlock_protocol::{Key, Millis, Mode, Token};

/// A fault or repair, at the moment when it takes effect. Every `usize` is a node's index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultEvent {
    /// `journal` is the end of the journal on the node's disk, and `wall` is its wall clock.
    Started {
        node: usize,
        journal: Position,
        wall: u32,
    },
    /// The host of a node that is about to start passes no packets before `until`.
    Offline {
        node: usize,
        until: Micros,
    },
    HandoffRequested,
    /// A node has received SIGTERM.
    Stopping(usize),
    /// A node has exited gracefully.
    Stopped(usize),
    Crashed(usize, Crash),
    Paused(usize),
    Resumed(usize),
    /// A disk has begun to return errors or to stall.
    DiskFailed {
        node: usize,
        is_only_full: bool,
    },
    DiskRepaired(usize),
    /// A node is about to be killed while its volume is lost, so that it can neither record that nor
    /// wait for its grants to expire.
    KilledWithoutVolume(usize),
    /// Every fsync takes this long from now on.
    DiskSlowed(usize, Micros),
    /// A stopped node's disk was wiped, or restored to an earlier state.
    DiskReplaced(usize),
    WallClockStepped(usize),
    /// A link between two nodes was cut or slowed down, or one cannot dial the other.
    Partitioned,
    /// All links and dials work again.
    Healed,
    /// A Raft node starts an election although the leader may be healthy.
    ForcedElection(usize),
    /// A connection between two nodes was reset.
    PeerLinkReset,
    /// A connection between two nodes is stalled, or is silent until they replace it.
    PeerLinkStalled {
        until: Micros,
    },
}

/// Activity at a node's end of a client connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Traffic<'a> {
    Read(&'a [u8]),
    Written(&'a [u8]),
    WriteBlocked,
    Closed,
}

/// A node's end of a client connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Connection {
    pub(crate) node: usize,
    pub(crate) socket: Socket,
}

/// The ways in which an application has agreed that its lock may end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub(crate) lease: Millis,
    pub(crate) release_after_disconnect: Option<Millis>,
    /// Whether it is renewed automatically.
    pub(crate) is_renewed: bool,
    /// Whether the application has closed the client of this campaign.
    pub(crate) ends_with_client: bool,
}

/// A lock that an application has acquired.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Hold {
    pub(crate) key: Key,
    pub(crate) token: Token,
    pub(crate) mode: Mode,
    pub(crate) client: usize,
}
