//! Tracks which nodes a client refuses because they belong to another cluster (One cluster 3).

use fairlock_protocol::{ClusterId, HelloReply};
use std::collections::BTreeMap;

/// The fields of a hello that identify a priority cluster.
#[derive(Clone, Copy)]
struct Cluster {
    id: ClusterId,
    peers_hash: u64,
}

/// The cluster of each node and client.
#[derive(Default)]
pub(super) struct Clusters {
    /// The cluster in each node's latest hello.
    of_nodes: BTreeMap<usize, Cluster>,
    /// The cluster from which each client has received its latest grant.
    of_clients: BTreeMap<usize, Cluster>,
}

impl Clusters {
    /// Records a hello that `node` has sent.
    pub(super) fn hello(&mut self, node: usize, hello: &HelloReply<'_>) {
        if let (Some(id), Some(peers_hash)) = (hello.cluster, hello.peers_hash) {
            self.of_nodes.insert(node, Cluster { id, peers_hash });
        } else {
            self.of_nodes.remove(&node);
        }
    }

    /// Records that `client` has received a grant from `node`.
    pub(super) fn granted(&mut self, client: usize, node: usize) {
        if let Some(&cluster) = self.of_nodes.get(&node) {
            self.of_clients.insert(client, cluster);
        }
    }

    /// Returns whether both the ID and the `peers` of `node` differ from those that `client` uses.
    pub(super) fn is_foreign(&self, client: usize, node: usize) -> bool {
        match (self.of_clients.get(&client), self.of_nodes.get(&node)) {
            (Some(own), Some(other)) => own.id != other.id && own.peers_hash != other.peers_hash,
            _ => false,
        }
    }
}
