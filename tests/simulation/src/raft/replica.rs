//! The state of one node's Raft thread, and its queue of events for the node.

use super::log::LogCopy;
use crate::network::node_address;
use crate::plan::{MAX_NODES, one_in};
use crate::time::{Clock, MS, Micros, NEVER};
use fairlock_engine::raft::{MemberStatus, RaftEvent, RaftStatus};
use fairlock_engine::time::Time;
use fairlock_protocol::{ClusterId, MemberHealth, MemberRole};
use fastrand::Rng;
use std::collections::VecDeque;

/// The longest delay of most events on their way to the node.
const USUAL_DELAY: Micros = 200;
/// The longest delay of a rebuilt table, and of any event while the node is busy.
const LONG_DELAY: Micros = 40 * MS;
/// One in this many events finds the node busy.
const BUSY_ONE_IN: u32 = 32;

/// One node's part in the model. All but `thread` outlives its process.
pub(super) struct Replica {
    pub(super) clock: Clock,
    pub(super) term: u64,
    pub(super) copy: LogCopy,
    pub(super) disk_failed: bool,
    pub(super) fsync_time: Micros,
    pub(super) thread: Thread,
}

impl Replica {
    pub(super) fn time(&self, now: Micros) -> Time {
        Time(self.clock.read(now))
    }
}

/// The role of a node with respect to the log's epochs.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Phase {
    #[default]
    Following,
    /// Committing the entry that begins an epoch.
    Beginning,
    /// Leading the epoch with this number.
    Leading(u64),
    /// Waiting for the node's last batch, to hand off to `successor` if there is one.
    Freezing {
        epoch: u64,
        successor: Option<usize>,
    },
    /// Waiting for the successor to lead.
    Transferring { deadline: Micros },
}

/// An entry on its way to a majority and back.
#[derive(Clone, Copy)]
pub(super) struct Write {
    /// When it reaches the followers or, once it is committed, when the leader learns of that.
    pub(super) due: Micros,
    pub(super) committed: Option<Commit>,
}

/// The state of the log just after an entry was committed.
#[derive(Clone, Copy)]
pub(super) struct Commit {
    pub(super) epoch: u64,
    /// The length of the log.
    pub(super) index: usize,
}

/// An administrator's request for a handoff.
#[derive(Clone, Copy)]
pub(super) struct HandoffRequest {
    pub(super) target: usize,
    /// When the request fails if the target is still not ready.
    pub(super) deadline: Micros,
}

/// A message from a leader.
#[derive(Clone, Copy)]
pub(super) struct Contact {
    pub(super) leader: usize,
    pub(super) at: Micros,
}

/// The part of the status that changes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct View {
    pub(super) term: u64,
    /// This node if a majority acknowledges it, or else the leader that it is in contact with.
    pub(super) leader: Option<usize>,
    /// The followers that acknowledge this node.
    pub(super) followers: [bool; MAX_NODES],
    pub(super) pinned: bool,
}

impl View {
    /// Returns the status that `node`, one of `nodes`, reports with this view.
    pub(super) fn status(self, node: usize, nodes: usize) -> RaftStatus {
        let health = |index: usize| {
            if index == node || self.followers[index] {
                MemberHealth::Synced
            } else {
                MemberHealth::Unreachable
            }
        };
        let member = |index| MemberStatus {
            id: index as u64,
            address: node_address(index),
            advertise: node_address(index),
            role: if self.leader == Some(index) {
                MemberRole::Leader
            } else {
                MemberRole::Follower
            },
            is_self: index == node,
            is_reachable: true,
            health: (self.leader == Some(node)).then_some(health(index)),
            lag: None,
            report: None,
        };

        let other_leader = self.leader.filter(|leader| *leader != node);
        RaftStatus {
            cluster_id: Some(ClusterId(1)),
            term: self.term,
            has_quorum: self.leader.is_some(),
            synced: self.leader.is_some(),
            preemption_suspended: self.pinned,
            leader: other_leader.map(node_address),
            members: (0..nodes).map(member).collect(),
            ..RaftStatus::default()
        }
    }
}

/// A peer as seen from the leader.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) synced_since: Micros,
    pub(super) acknowledged_at: Micros,
}

/// The state that a process loses when it exits.
#[derive(Default)]
pub(super) struct Thread {
    /// False while the process is down or paused.
    pub(super) awake: bool,
    /// Whether the node is shutting down.
    pub(super) leaving: bool,
    /// The handoff that an administrator has requested in this epoch.
    pub(super) requested: Option<HandoffRequest>,
    /// Whether an administrator has chosen this leader.
    pub(super) pinned: bool,
    pub(super) phase: Phase,
    pub(super) write: Option<Write>,
    /// Set while this node believes that it is the leader of its term.
    pub(super) peers: Option<[Option<Progress>; MAX_NODES]>,
    /// The last message from a leader.
    pub(super) contact: Option<Contact>,
    /// When to start an election or, as the leader, to send heartbeats.
    pub(super) timer: Micros,
    /// Whether the next election is a transfer, in which voters depose a live leader.
    pub(super) forced: bool,
    pub(super) next_step: Micros,
    /// The view of the last status that was sent to the node.
    pub(super) reported_view: Option<View>,
    /// The events for the node, with their earliest arrival times.
    events: VecDeque<(Micros, RaftEvent)>,
}

impl Thread {
    /// Queues an event. A busy node receives it late, but always in order.
    pub(super) fn send(&mut self, now: Micros, rng: &mut Rng, event: RaftEvent) {
        let slow = matches!(event, RaftEvent::Reset(_)) || one_in(rng, BUSY_ONE_IN);
        let max_delay = if slow { LONG_DELAY } else { USUAL_DELAY };
        let delay = rng.u64(..max_delay);
        self.events.push_back((now + delay, event));
    }

    pub(super) fn next_event(&self) -> Micros {
        self.events.front().map_or(NEVER, |(due, _)| *due)
    }

    pub(super) fn poll_event(&mut self, now: Micros) -> Option<RaftEvent> {
        if self.next_event() > now {
            return None;
        }
        self.events.pop_front().map(|(_, event)| event)
    }
}
