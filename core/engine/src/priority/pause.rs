//! Remembers a pause of this process until the node serves again.
//!
//! If a peer was alive when the pause began and is active now, it has taken over during the pause.
//! Stepping down in favour of that peer is therefore not reported as a split brain.

use crate::cluster::{NodeId, NodeSet};

/// The first pause since this node last served, if there was one.
#[derive(Default)]
pub(super) struct Pause {
    /// The peers that were alive when it began.
    alive: Option<NodeSet>,
}

impl Pause {
    /// Records a pause and the peers that were `alive` before it, unless one is recorded already.
    pub(super) fn record(&mut self, alive: impl Iterator<Item = NodeId>) {
        if self.alive.is_some() {
            return;
        }

        let mut peers = NodeSet::default();
        for peer in alive {
            peers.insert(peer);
        }
        self.alive = Some(peers);
    }

    /// Forgets the pause, because the node serves again.
    pub(super) fn clear(&mut self) {
        self.alive = None;
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.alive.is_some()
    }

    /// Returns whether there was a pause, and `peer` was alive when it began.
    pub(super) fn was_alive_before(&self, peer: NodeId) -> bool {
        self.alive.is_some_and(|alive| alive.contains(peer))
    }
}
