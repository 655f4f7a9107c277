//! The faults that can be injected, and their repairs.

use crate::network::{Host, Path, Socket};
use crate::time::Micros;
use fairlock_engine::journal;

/// A change to the environment. The first field is a node's index unless stated otherwise. A fault
/// that does not apply, such as starting a running node, is ignored.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Starts a node from its disk.
    Start(usize),
    /// Starts a node on a host that has just booted, and passes no packets for this long.
    Boot(usize, Micros),
    /// Starts a node with a `peers` list that is rotated left by this many entries.
    StartMisconfigured(usize, usize),
    /// SIGTERM.
    Stop(usize),
    /// Asks a node to hand off to the second one. A redirect is not followed.
    Handoff(usize, usize),
    /// Crashes a node between two steps.
    Crash(usize, Crash),
    /// Crashes a node in the middle of a step, after this many more outputs.
    CrashAfter(usize, Crash, u32),
    /// SIGSTOP, and SIGCONT after this long. The Raft thread sometimes keeps running.
    Pause(usize, Micros),
    /// Breaks or repairs a disk.
    Disk(usize, DiskState),
    /// Adds this time to every fsync.
    SlowDisk(usize, Micros),
    /// Starts (`true`) or ends a node's overload with TLS handshakes.
    Overload(usize, bool),
    /// Empties the disk of a stopped node. Priority mode only.
    WipeDisk(usize),
    /// Restores the disk of a stopped node to its state at the previous start. Priority mode only.
    RestoreDisk(usize),
    /// Steps a wall clock by this many seconds.
    StepWallClock(usize, i64),
    /// Makes a Raft node start an election in which the voters depose their leader, as after a
    /// delayed request to take over.
    Elect(usize),
    /// Drops all packets from the first host to the second.
    Cut(Host, Host),
    /// Delays all packets from the first host to the second by this long.
    Slow(Host, Host, Micros),
    /// Delays and drops the packets of the client with this index, in both directions.
    SlowPath(usize, Path),
    /// Ends one `Cut` or `Slow`. The checkers assume a partition until `Heal`.
    HealLink(Host, Host),
    /// Ends every `Cut`, `Slow`, `SlowPath` and `BlockDials`.
    Heal,
    /// Makes the dials from a host to a node fail. Open connections are not affected.
    BlockDials(Host, usize, Firewall),
    /// Resets a connection.
    Reset(Socket),
    /// Blocks one direction of a connection for this long.
    Stall(Socket, Micros),
    /// Drops all packets of a connection from now on, as when a firewall forgets it.
    Silence(Socket),
    /// Like `Silence`, but resets this end, as a firewall does that rejects its packets.
    Reject(Socket),
    /// Replaces a client with a new process.
    CrashClient(usize, Crash),
    /// Closes a client, and replaces it once its session has finished.
    CloseClient(usize),
    /// Pauses a client for this long.
    PauseClient(usize, Micros),
}

impl Fault {
    /// Returns whether this only undoes a fault, and so does not count as one.
    pub(crate) fn is_repair(self) -> bool {
        matches!(
            self,
            Self::Start(_)
                | Self::Disk(_, DiskState::Healthy)
                | Self::SlowDisk(_, 0)
                | Self::Overload(_, false)
                | Self::HealLink(..)
                | Self::Heal
        )
    }
}

/// How a blocked dial fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Firewall {
    /// It gets no answer.
    Drop,
    /// It is refused, as if no process listened.
    Reject,
}

/// How a process dies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// SIGKILL. The kernel closes the sockets and keeps the written data.
    Kill,
    /// The host goes silent, and loses part of what it has not fsynced.
    PowerLoss,
}

/// The condition of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskState {
    /// All operations succeed.
    Healthy,
    /// Background operations hang. A hanging append is a [`Fault::Pause`].
    Stalled,
    /// Some operations fail. A read-only disk stands for a lost volume: if its process exits before
    /// the repair, it loses what was not fsynced, although the host does not reboot.
    Failing(journal::Fault),
}
