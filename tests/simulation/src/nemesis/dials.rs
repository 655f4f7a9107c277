//! Dials that fail in one direction, as behind a firewall.
//!
//! The checkers treat them as a partition. A node that starts behind a closed port has expectations
//! of its own (Misconfiguration 3).

use super::{GRANT_TIME, Nemesis, PAUSES, POLL_INTERVAL, Result};
use crate::checker::Property;
use crate::coverage::Case;
use crate::fault::{Fault, Firewall};
use crate::network::Host;
use crate::plan::{one_in, pick};
use crate::time::{MS, Micros, SECOND};
use fairlock_engine::cluster::Timing;
use std::ops::Range;

/// The host that dials, and the node that it dials.
type Dial = (Host, usize);

impl Nemesis<'_> {
    /// Blocks some dials, operates the cluster for a while, and repairs the dials.
    pub(super) fn blocked_dials(&mut self) -> Result {
        match self.rng.u8(..3) {
            0 => self.start_behind_closed_port()?,
            _ => self.operate_behind_firewall()?,
        }

        self.world.inject(Fault::Heal);
        self.start_all()
    }

    /// Restarts a node that its peers cannot dial, and checks that it leaves the role to them.
    fn start_behind_closed_port(&mut self) -> Result {
        // A node that was still stopping at the end of the previous fault has missed its start.
        if (0..self.nodes).any(|node| self.world.node(node).is_none()) {
            self.start_all()?;
            self.settle()?;
        }

        let closed = self.target();
        self.crash(closed)?;
        self.settle()?;

        let dials = self.dials_to(closed);
        let firewall = self.firewall();
        self.block(&dials, firewall);
        self.world.inject(Fault::Start(closed));

        // The wait for the peers may end before or after the next fault.
        let waited = self.rng.u64(..self.longest_discovery());
        self.expect_not_serving(closed, waited)?;
        self.world.hit(Case::ClosedNodeWaited);

        // If a third node can take over, the closed node must not serve after a failover either.
        if let [active] = self.world.serving()[..]
            && self.nodes > 2
        {
            let crash = Fault::Crash(active, self.crash_kind());
            let fault = pick(&mut self.rng, &[Fault::Stop(active), crash]);
            self.world.inject(fault);
            self.expect_not_serving(closed, self.longest_discovery())?;
            self.world.hit(Case::ClosedNodePassedOver);
        }

        self.expect_grants(GRANT_TIME, "beside a closed port")?;
        self.release_free_keys();
        Ok(())
    }

    /// Returns a time that exceeds a starting node's wait for its peers (Clustering 3). That wait
    /// is at most `discovery_timeout`, or four times `failure_timeout` if a peer is silent.
    fn longest_discovery(&self) -> Micros {
        let timing = self.world.plan().config.cluster.timing;
        (timing.discovery_timeout.0 + 5 * timing.failure_timeout.0) * MS
    }

    /// Runs for `duration` under light load, and checks that `node` does not serve meanwhile.
    fn expect_not_serving(&mut self, node: usize, duration: Micros) -> Result {
        let end = self.world.now() + duration;
        self.world.set_light_load(true);
        while self.world.now() < end {
            if self.world.serving().contains(&node) {
                let message = format!("node {node} serves although its peers cannot dial it");
                return self.fail(Property::SingleActive, message);
            }
            self.world.run_for(POLL_INTERVAL)?;
        }
        self.world.set_light_load(false);
        Ok(())
    }

    /// Blocks dials between running nodes, and then injects up to two other faults.
    fn operate_behind_firewall(&mut self) -> Result {
        let node = self.target();
        let dials = match self.rng.u8(..3) {
            0 => self.dials_to(node),
            1 => self.dials_from(node),
            _ => self.random_dials(),
        };

        if one_in(&mut self.rng, 5) {
            self.heal_behind_firewall(&dials)?;
        } else {
            self.install_firewall(&dials);
        }

        self.wait_scaled(0..6 * SECOND)?;

        let operations = self.rng.u8(..3);
        for _ in 0..operations {
            self.operate_with_blocked_dials()?;
            self.wait_scaled(0..6 * SECOND)?;
        }
        Ok(())
    }

    /// Partitions the nodes, and then heals every link, but leaves the dials blocked.
    fn heal_behind_firewall(&mut self, dials: &[Dial]) -> Result {
        self.partition();
        self.wait_scaled(1500 * MS..4 * SECOND)?;
        if self.world.serving().len() > 1 {
            self.world.hit(Case::HealedOneWay);
        }

        self.install_firewall(dials);
        for (from, to) in self.world.network().impaired_links() {
            self.world.inject(Fault::HealLink(from, to));
        }
        Ok(())
    }

    /// Returns the peers' dials to a node, and sometimes those of the clients too.
    fn dials_to(&mut self, node: usize) -> Vec<Dial> {
        let peers = (0..self.nodes).filter(|peer| *peer != node);
        let mut dials = Vec::from_iter(peers.map(|peer| (Host::Node(peer), node)));
        if self.rng.bool() {
            let clients = 0..self.world.plan().clients;
            dials.extend(clients.map(|client| (Host::Client(client), node)));
        }
        dials
    }

    fn dials_from(&self, node: usize) -> Vec<Dial> {
        let peers = (0..self.nodes).filter(|peer| *peer != node);
        peers.map(|peer| (Host::Node(node), peer)).collect()
    }

    /// Returns about a third of the dials between nodes.
    fn random_dials(&mut self) -> Vec<Dial> {
        let mut dials = Vec::from_iter((0..self.nodes).flat_map(|node| self.dials_from(node)));
        dials.retain(|_| one_in(&mut self.rng, 3));
        dials
    }

    /// Blocks the dials, and usually ends their connections too.
    pub(super) fn install_firewall(&mut self, dials: &[Dial]) {
        let firewall = self.firewall();
        self.block(dials, firewall);

        if one_in(&mut self.rng, 3) {
            self.world.hit(Case::ConnectionsKept);
        } else {
            self.end_connections(dials, firewall);
        }
    }

    fn firewall(&mut self) -> Firewall {
        pick(&mut self.rng, &[Firewall::Drop, Firewall::Reject])
    }

    fn block(&mut self, dials: &[Dial], firewall: Firewall) {
        for &(from, to) in dials {
            self.world.inject(Fault::BlockDials(from, to, firewall));
        }
    }

    /// Ends the connections that the dials have opened.
    fn end_connections(&mut self, dials: &[Dial], firewall: Firewall) {
        // A firewall notifies at most the dialer. An operator may also reset the peers'
        // connections.
        let resets_peers = self.rng.bool();
        for socket in self.world.network().open_sockets() {
            if let (from, Host::Node(to)) = self.world.network().route(socket)
                && socket.is_dialer()
                && dials.contains(&(from, to))
            {
                let fault = match (from, firewall) {
                    (Host::Node(_), _) if resets_peers => Fault::Reset(socket),
                    (_, Firewall::Drop) => Fault::Silence(socket),
                    (_, Firewall::Reject) => Fault::Reject(socket),
                };
                self.world.inject(fault);
            }
        }
    }

    /// Restarts or pauses nodes, requests a handoff, or breaks a connection.
    fn operate_with_blocked_dials(&mut self) -> Result {
        let node = self.target();
        let roll = self.rng.u8(..10);
        let stopped = self.stopped_node();

        match (roll, stopped) {
            (..7, Some(stopped)) => self.world.inject(Fault::Start(stopped)),
            (..3, _) => {
                self.world.inject(Fault::Stop(node));
                self.restart_soon(node)?;
            }
            (3..6, _) => {
                self.crash(node)?;
                self.restart_soon(node)?;
            }
            (6, _) => {
                self.crash_all()?;
                self.start_all()?;
            }
            (7, _) => self.hand_off()?,
            (8, _) => {
                let longest = self.world.plan().scale(PAUSES.end);
                let duration = self.rng.u64(PAUSES.start..longest);
                self.world.inject(Fault::Pause(node, duration));
            }
            _ => self.break_connection()?,
        }
        Ok(())
    }

    /// Usually starts a node again within seconds of its exit.
    fn restart_soon(&mut self, node: usize) -> Result {
        if one_in(&mut self.rng, 4) {
            return Ok(());
        }

        self.await_exit(node)?;
        self.wait(0..3 * SECOND)?;
        self.world.hit(Case::RestartedWithBlockedDials);
        self.world.inject(Fault::Start(node));
        Ok(())
    }

    /// Like [`Self::wait`], in proportion to the run's `failure_timeout`. `duration` is the range
    /// for the default timeout. Unlike `Plan::scale`, this also shortens a time.
    fn wait_scaled(&mut self, duration: Range<Micros>) -> Result {
        let timeout = self.world.plan().config.cluster.timing.failure_timeout;
        let default = Timing::default().failure_timeout;
        let unscaled = self.rng.u64(duration);
        self.world.run_for(unscaled * timeout.0 / default.0)
    }
}
