//! The transitions of the model.

/// Fields are node indexes. In a pair, the sender comes first.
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
    RepairDisk(usize),
    /// All partitions, stalls and configuration conflicts end.
    Heal,
    Node(NodeAction, usize),
    Link(LinkFault, usize, usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NodeAction {
    /// The active node appends an entry.
    Grant,
    Start,
    /// The node starts with an empty disk.
    StartWiped,
    Crash,
    Shutdown,
    /// An administrator asks the serving node to hand off to this one.
    Handoff,
    Pause,
    Isolate,
    /// The node's configuration conflicts with that of its peers, which reject it. An active peer
    /// thereby excludes it.
    Misconfigure,
    FailDisk,
}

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
    Duplicate,
    /// One message arrives again, after everything sent since.
    Replay,
}

impl Step {
    pub(super) fn is_fault(self) -> bool {
        use NodeAction::{Grant, Start, StartWiped};
        match self {
            Step::Node(action, _) => !matches!(action, Grant | Start | StartWiped),
            step => matches!(step, Step::Link(..)),
        }
    }

    /// Returns whether the step can make a live node look failed, or corrupt a handoff.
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
