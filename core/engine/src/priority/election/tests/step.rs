//! The transitions of the model.

/// One transition. Each `usize` is the index of a node. In a pair, the sender comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// The oldest packet on a link arrives.
    Deliver(usize, usize),
    /// The oldest term write completes or fails.
    FinishWrite(usize),
    /// The node's timers fire.
    Tick(usize),
    /// The clock jumps to the next deadline.
    AdvanceTime,
    /// A leaving node's last client has disconnected.
    Drained(usize),
    /// A paused node continues.
    Resume(usize),
    /// The node's failing or hung disk becomes healthy.
    RepairDisk(usize),
    /// All partitions, stalls and configuration conflicts end.
    Heal,
    Node(NodeAction, usize),
    Link(LinkFault, usize, usize),
}

/// An external event at one node. `checker::NODE_ACTIONS` relies on `FailDisk` being the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NodeAction {
    /// The active node appends an entry.
    Grant,
    Start,
    /// The node starts with an empty disk.
    StartWiped,
    Crash,
    /// The node begins a graceful shutdown.
    Shutdown,
    /// An administrator asks the serving node to hand off to this one.
    Handoff,
    /// The process stops running until [`Step::Resume`]. Its connections stay open.
    Pause,
    /// The node is partitioned from all others.
    Isolate,
    /// The node's configuration conflicts with that of its peers, which reject it. An active peer
    /// thereby excludes it.
    Misconfigure,
    /// Term writes fail until [`Step::RepairDisk`].
    FailDisk,
}

/// A fault between two nodes. `checker::LINK_FAULTS` relies on `Replay` being the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LinkFault {
    /// Packets in one direction are dropped.
    Block,
    /// Packets in both directions are dropped.
    Partition,
    /// Packets in one direction are delayed.
    Stall,
    /// The connection closes, and packets in flight are lost.
    Reset,
    /// One message is lost. TCP does not do this or the next two, but the rules tolerate them.
    Lose,
    /// One message arrives twice in a row.
    Duplicate,
    /// One message arrives again, after everything sent since.
    Replay,
}

impl Step {
    /// Returns whether the step counts towards the model checker's limit on faults.
    pub(super) fn is_fault(self) -> bool {
        use NodeAction::{Grant, Start, StartWiped};
        match self {
            Step::Node(action, _) => !matches!(action, Grant | Start | StartWiped),
            step => matches!(step, Step::Link(..)),
        }
    }

    /// Returns whether the step can make a live node look failed, or corrupt a handoff. Two
    /// nodes may then serve at once. A pause is no such step, because a paused node does not serve,
    /// and must check its leadership when it resumes.
    pub(super) fn may_split(self) -> bool {
        match self {
            Step::Link(fault, ..) => !matches!(fault, LinkFault::Reset | LinkFault::Duplicate),
            Step::Node(action, _) => {
                matches!(action, NodeAction::Isolate | NodeAction::Misconfigure)
            }
            _ => false,
        }
    }
}
