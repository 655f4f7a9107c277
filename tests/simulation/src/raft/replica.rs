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
    /// Waiting for the node's last batch, to hand off to this successor.
    Freezing(u64, Option<usize>),
    /// Waiting until this time for the successor to lead.
    Transferring(Micros),
}

/// An entry on its way to a majority and back.
#[derive(Clone, Copy)]
pub(super) struct Write {
    pub(super) due: Micros,
    /// The epoch and the length of the log, once the entry is committed.
    pub(super) committed: Option<(u64, usize)>,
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
    pub(super) leaving: bool,
    /// The successor that an administrator has chosen in this epoch, and the deadline for it.
    pub(super) requested: Option<(usize, Micros)>,
    /// Whether an administrator has chosen this leader.
    pub(super) pinned: bool,
    pub(super) phase: Phase,
    pub(super) write: Option<Write>,
    /// Set while this node believes that it is the leader of its term.
    pub(super) peers: Option<[Option<Progress>; MAX_NODES]>,
    /// The sender and time of the last message from a leader.
    pub(super) contact: Option<(usize, Micros)>,
    /// When to start an election or, as the leader, to send heartbeats.
    pub(super) timer: Micros,
    /// Whether the next election is a transfer, in which voters depose a live leader.
    pub(super) forced: bool,
    pub(super) next_step: Micros,
    view: Option<View>,
    events: VecDeque<(Micros, RaftEvent)>,
}

impl Thread {
    /// Queues an event. A busy node receives it late, but always in order.
    pub(super) fn send(&mut self, now: Micros, rng: &mut Rng, event: RaftEvent) {
        let slow = matches!(event, RaftEvent::Reset(_)) || one_in(rng, 32);
        let max_delay = if slow { LONG_DELAY } else { USUAL_DELAY };
        let delay = rng.u64(..max_delay);
        self.events.push_back((now + delay, event));
    }

    pub(super) fn next_event(&self) -> Micros {
        self.events.front().map_or(NEVER, |(due, _)| *due)
    }

    pub(super) fn poll_event(&mut self, now: Micros) -> Option<RaftEvent> {
        let (due, _) = self.events.front()?;
        if *due > now {
            return None;
        }
        self.events.pop_front().map(|(_, event)| event)
    }

    /// Returns the status of `node`, one of `nodes`, if it has changed.
    pub(super) fn update_view(
        &mut self,
        view: View,
        node: usize,
        nodes: usize,
    ) -> Option<RaftEvent> {
        if self.view.replace(view) == Some(view) {
            return None;
        }

        let health = |index: usize| {
            if index == node || view.followers[index] {
                MemberHealth::Synced
            } else {
                MemberHealth::Unreachable
            }
        };
        let member = |index| MemberStatus {
            id: index as u64,
            address: node_address(index),
            advertise: node_address(index),
            role: if view.leader == Some(index) {
                MemberRole::Leader
            } else {
                MemberRole::Follower
            },
            is_self: index == node,
            is_reachable: true,
            health: (view.leader == Some(node)).then_some(health(index)),
            lag: None,
        };

        let other_leader = view.leader.filter(|leader| *leader != node);
        Some(RaftEvent::Status(RaftStatus {
            cluster_id: Some(ClusterId(1)),
            term: view.term,
            has_quorum: view.leader.is_some(),
            synced: view.leader.is_some(),
            preemption_suspended: view.pinned,
            leader: other_leader.map(node_address),
            members: (0..nodes).map(member).collect(),
            ..RaftStatus::default()
        }))
    }
}
