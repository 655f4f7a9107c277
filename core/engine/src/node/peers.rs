//! The mapping between the driver's sockets and the cluster's links.

use crate::cluster::LinkId;
use crate::socket::SocketId;
use std::collections::BTreeMap;

/// The sockets that belong to the cluster. All others are client connections.
#[derive(Default)]
pub(super) struct PeerSockets(BTreeMap<SocketId, LinkId>);

impl PeerSockets {
    pub(super) fn insert(&mut self, socket: SocketId, link: LinkId) {
        self.0.insert(socket, link);
    }

    pub(super) fn remove(&mut self, socket: SocketId) {
        self.0.remove(&socket);
    }

    pub(super) fn link(&self, socket: SocketId) -> Option<LinkId> {
        self.0.get(&socket).copied()
    }

    pub(super) fn links(&self) -> Vec<LinkId> {
        self.0.values().copied().collect()
    }

    /// A linear search suffices, with two links for each of at most 15 peers.
    pub(super) fn socket(&self, link: LinkId) -> Option<SocketId> {
        self.0
            .iter()
            .find_map(|(&socket, &other)| (other == link).then_some(socket))
    }
}
