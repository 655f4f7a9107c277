//! The peers for which this node stopped waiting early, and the pause of grants that they cause.
//!
//! The pause replaces the rest of the wait, so it ends as the wait would have: once each of these
//! peers has returned without a newer log (Clustering 3).

use super::message::{Heartbeat, NodeState};
use crate::cluster::{NodeId, NodeSet};
use crate::locks::MAX_SHORT_LEASE;
use crate::log::Position;
use crate::time::Time;

/// A pause of grants that the return of some peers can shorten.
pub(super) struct SkippedPeers {
    /// The peers that have not returned, or whose log may have grants that this node lacks.
    awaited: NodeSet,
    /// The end of this node's log before its promotion.
    position: Position,
    /// How long the pause must last for its other causes.
    min_end: Time,
}

impl SkippedPeers {
    pub(super) fn new(awaited: NodeSet, position: Position, min_end: Time) -> Self {
        Self {
            awaited,
            position,
            min_end,
        }
    }

    /// Records a peer's heartbeat. Returns `false` if it shows that the pause must run to its end.
    /// A later heartbeat cannot disprove that, because a sync replaces the peer's log.
    pub(super) fn record_heartbeat(&mut self, now: Time, peer: NodeId, status: &Heartbeat) -> bool {
        if !self.awaited.contains(peer) {
            return true;
        }

        let is_active = matches!(status.state, NodeState::Active | NodeState::Suspended);
        if is_active || status.replica.position > self.position {
            return false;
        }

        if status.may_lack_grants {
            self.min_end = self.min_end.max(now.after(MAX_SHORT_LEASE));
        }
        self.awaited.remove(peer);
        true
    }

    /// Returns when the pause can end, once all the peers have returned.
    pub(super) fn pause_end(&self) -> Option<Time> {
        (self.awaited == NodeSet::default()).then_some(self.min_end)
    }
}
