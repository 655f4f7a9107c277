//! Tracks which nodes a client refuses because they belong to another cluster (One cluster 3).

use super::model::Model;
use crate::balancer;
use crate::network::node_address;
use crate::time::Micros;
use fairlock_protocol::{ClusterId, HelloReply};
use std::collections::BTreeMap;

/// The fields of a hello that identify a priority cluster.
#[derive(Clone, Copy)]
struct Cluster {
    id: ClusterId,
    peers_hash: u64,
}

/// What decides which clusters a client's process accepts.
struct Client {
    /// The configured addresses.
    servers: Vec<String>,
    latest_grant: Option<Grant>,
}

/// Where and when a client has received a grant.
#[derive(Clone, Copy)]
struct Grant {
    cluster: Cluster,
    received_at: Micros,
}

/// The cluster of each node and client.
#[derive(Default)]
pub(super) struct Clusters {
    /// The cluster in each node's latest hello.
    of_nodes: BTreeMap<usize, Cluster>,
    clients: BTreeMap<usize, Client>,
}

impl Clusters {
    /// Records a new process of `client`, which has not chosen a cluster yet.
    pub(super) fn client_started(&mut self, client: usize, servers: Vec<String>) {
        let process = Client {
            servers,
            latest_grant: None,
        };
        self.clients.insert(client, process);
    }

    /// Records a hello that `node` has sent.
    pub(super) fn hello(&mut self, node: usize, hello: &HelloReply<'_>) {
        if let (Some(id), Some(peers_hash)) = (hello.cluster, hello.peers_hash) {
            self.of_nodes.insert(node, Cluster { id, peers_hash });
        } else {
            self.of_nodes.remove(&node);
        }
    }

    /// Records that `client` has received a grant from `node`.
    pub(super) fn granted(&mut self, now: Micros, client: usize, node: usize) {
        if let Some(&cluster) = self.of_nodes.get(&node)
            && let Some(client) = self.clients.get_mut(&client)
        {
            client.latest_grant = Some(Grant {
                cluster,
                received_at: now,
            });
        }
    }

    /// Returns whether `client` has to refuse `node`.
    pub(super) fn is_foreign(&self, client: usize, node: usize, model: &Model) -> bool {
        if let Some(client) = self.clients.get(&client)
            && let Some(grant) = client.latest_grant
            && let Some(other) = self.of_nodes.get(&node)
        {
            // A cluster that has kept its state has no reason to change its ID.
            other.id != grant.cluster.id
                && !model.is_continuous_since(grant.received_at)
                && !self.has_same_peers(other.id, grant.cluster)
                && !self.has_majority(other.id, &client.servers)
        } else {
            false
        }
    }

    /// Returns whether any node of the cluster `id` lists the same `peers` as `own`.
    fn has_same_peers(&self, id: ClusterId, own: Cluster) -> bool {
        let mut clusters = self.of_nodes.values();
        clusters.any(|cluster| cluster.id == id && cluster.peers_hash == own.peers_hash)
    }

    /// Returns whether more than half of `servers` can lead to the cluster `id`. A balancer can
    /// lead to any node.
    fn has_majority(&self, id: ClusterId, servers: &[String]) -> bool {
        let members = self.of_nodes.iter().filter(|(_, cluster)| cluster.id == id);
        let addresses: Vec<_> = members.map(|(node, _)| node_address(*node)).collect();

        let votes = servers
            .iter()
            .filter(|server| *server == balancer::ADDRESS || addresses.contains(server));
        2 * votes.count() > servers.len()
    }
}
