//! One address that leads to a different node on each dial. Like DNAT, it only chooses the node.

use crate::network::{Host, Network, resolve};
use crate::plan::{MAX_NODES, pick};
use crate::server::Server;
use fairlock_engine::Node;
use fastrand::Rng;
use std::collections::BTreeMap;

/// The only address that the clients are configured with.
pub(crate) const ADDRESS: &str = "balancer:1";

/// The nodes that a dial can reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// Those that pass `/healthz` and accept the connection, as in the HAProxy recipe.
    Proxy,
    /// Those that pass `/readyz`, as in a Kubernetes Service.
    Service,
    /// All that accept the connection, as with a host name that has their IP addresses.
    HostName,
}

/// What happens to a dial of a node's advertised address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Advertised {
    Reachable,
    Refused,
    Dropped,
    /// The clients have `follow_redirects = "listed"`.
    Forbidden,
}

/// Chooses the node for each dial of a client.
#[derive(Clone, Debug)]
pub(crate) struct Balancer {
    kind: Kind,
    pub(crate) advertised: Advertised,
    /// The nodes that have passed the last health check.
    backends: Vec<Host>,
    /// The nodes that each client has yet to get in its current round. The order is random, as
    /// other clients' dials make it. Without rounds, no limit would hold for every seed.
    rounds: BTreeMap<Host, Vec<Host>>,
    rng: Rng,
}

impl Balancer {
    pub(crate) fn random(mut rng: Rng) -> Self {
        use Advertised::*;
        Self {
            kind: pick(&mut rng, &[Kind::Proxy, Kind::Service, Kind::HostName]),
            advertised: pick(&mut rng, &[Reachable, Refused, Dropped, Forbidden]),
            backends: Vec::new(),
            rounds: BTreeMap::new(),
            rng,
        }
    }

    /// Updates the nodes to which dials may be routed.
    pub(crate) fn check_health(&mut self, servers: &[Server]) {
        let is_ready = |node: &Node| node.status().not_ready.is_none();
        let passes = |server: &Server| match self.kind {
            Kind::Proxy => server.state().is_some(),
            Kind::Service => server.state().is_some() && server.node().is_some_and(is_ready),
            Kind::HostName => true,
        };

        let nodes = (0..servers.len()).filter(|node| passes(&servers[*node]));
        self.backends = nodes.map(Host::Node).collect();
    }

    /// Returns whether no dial can reach `node` before the next health check.
    pub(crate) fn hides(&self, node: Host) -> bool {
        self.advertised != Advertised::Reachable && !self.backends.contains(&node)
    }

    /// Returns the host that a dial reaches, or `None` if it is refused. `rotation` selects the IP
    /// address of a host name that the client tries first.
    pub(crate) fn route(
        &mut self,
        client: Host,
        address: &str,
        rotation: usize,
        network: &Network,
    ) -> Option<Host> {
        if address != ADDRESS {
            return self.route_direct(address);
        }

        let mut hosts = self.backends.clone();
        let is_listening = |host: &Host| network.is_listening(*host);
        match self.kind {
            Kind::HostName if hosts.is_empty() => None,
            Kind::HostName => {
                hosts.rotate_left(rotation % self.backends.len());
                hosts.into_iter().find(is_listening)
            }
            Kind::Proxy => {
                hosts.retain(is_listening);
                self.next_in_round(client, hosts)
            }
            Kind::Service => self.next_in_round(client, hosts),
        }
    }

    /// Routes a dial of a node's advertised address, which bypasses the balancer.
    fn route_direct(&self, address: &str) -> Option<Host> {
        match self.advertised {
            Advertised::Reachable => Some(resolve(address)),
            Advertised::Refused => None,
            // No such host exists, so nothing answers.
            Advertised::Dropped => Some(Host::Node(MAX_NODES)),
            Advertised::Forbidden => panic!("{address} is not listed"),
        }
    }

    /// Takes the next of `hosts` from the client's round, and starts a new round if none is left.
    fn next_in_round(&mut self, client: Host, mut hosts: Vec<Host>) -> Option<Host> {
        let round = self.rounds.entry(client).or_default();
        round.retain(|host| hosts.contains(host));
        if round.is_empty() {
            self.rng.shuffle(&mut hosts);
            *round = hosts;
        }
        round.pop()
    }
}
