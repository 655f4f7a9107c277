//! Cuts between clients and the active node, which the standbys must bridge (Relays 1 to 4).
//!
//! The checkers excuse a client that is cut off, so each fault has expectations of its own. The
//! README lists them.

use super::{GRANT_TIME, Nemesis, Result, all_hold_free_keys};
use crate::coverage::Case;
use crate::fault::{Crash, Fault};
use crate::network::Host;
use crate::plan::{one_in, pick};
use crate::time::{Micros, SECOND};
use crate::world::World;

/// How soon every client must get a free key after the cut: 2 s for its connection to stall, 0.5 s
/// for the direct dial, and a margin.
const RELAY_LIMIT: Micros = 4 * SECOND;
/// How long a cut lasts at most. That exceeds the lease of a free key.
const LONGEST_CUT: Micros = 35 * SECOND;
/// The time after a repair. It outlasts the 10 s after which a client closes a silent connection.
const RECOVERY_TIME: Micros = 12 * SECOND;
/// How much longer a relay may last. This margin allows for a second fault that ends late, a redial,
/// and a ping on each of the two connections.
const RETURN_LIMIT: Micros = 20 * SECOND;

impl Nemesis<'_> {
    /// Cuts some clients off from the active node, and checks that they keep their service.
    pub(super) fn cut_clients_off(&mut self) -> Result {
        self.expect_grants(GRANT_TIME, "without a fault")?;
        let [active] = self.world.serving()[..] else {
            return Ok(());
        };

        let clients = self.some_clients();
        if self.rng.bool() {
            self.interrupt_releases(&clients)?;
        }

        // Half of the cuts hit idle holders, and the others hit new calls.
        let hits_holders = self.rng.bool();
        if !hits_holders {
            self.release_free_keys();
        }

        let limit = self.cut_off(&clients, active);

        if hits_holders {
            self.world.set_light_load(true);
            self.wait(3 * SECOND..LONGEST_CUT)?;
            self.world.set_light_load(false);
            self.expect_now("a holder lost its lock in a cut", all_hold_free_keys)?;
            self.world.hit(Case::HeldThroughRelay);
        } else {
            self.expect_grants(limit, "through a relay")?;
            self.world.hit(Case::ServedThroughRelay);
        }
        self.release_free_keys();

        self.wait(0..2 * SECOND)?;
        self.disturb_relays(&clients, active)?;

        self.world.inject(Fault::Heal);
        self.start_all()?;
        self.world.set_light_load(true);
        self.world.run_for(RECOVERY_TIME)?;
        self.replace_closed_clients();
        self.expect_within(
            RETURN_LIMIT,
            "a relay has outlasted the repair",
            has_no_relays,
        )
    }

    /// Briefly cuts `clients` off from every node during a release, so that all nodes answer late.
    /// That must not keep the clients from asking for a relay afterwards.
    fn interrupt_releases(&mut self, clients: &[Host]) -> Result {
        for node in (0..self.nodes).map(Host::Node) {
            for &client in clients {
                self.world.inject(Fault::Cut(client, node));
            }
        }
        self.release_free_keys();
        self.wait(SECOND / 2..SECOND)?;

        self.world.inject(Fault::Heal);
        self.expect_grants(GRANT_TIME, "after a brief outage")
    }

    /// Restarts the clients that were closed and still hold a lock. They accept no calls, so the next
    /// round could expect nothing of them.
    fn replace_closed_clients(&mut self) {
        for client in 0..self.world.plan().clients {
            if self.world.workload(client).is_closed() {
                self.world.inject(Fault::CrashClient(client, Crash::Kill));
            }
        }
    }

    /// Returns the first client, and about half of the others.
    fn some_clients(&mut self) -> Vec<Host> {
        let clients = 0..self.world.plan().clients;
        let chosen = clients.filter(|client| *client == 0 || self.rng.bool());
        chosen.map(Host::Client).collect()
    }

    /// Drops the packets between `clients` and `node`, or puts a firewall between them. Returns how
    /// soon the clients must be served again.
    fn cut_off(&mut self, clients: &[Host], node: usize) -> Micros {
        if self.rng.bool() {
            let dials = Vec::from_iter(clients.iter().map(|client| (*client, node)));
            self.install_firewall(&dials);
            return RELAY_LIMIT;
        }

        let (cuts_requests, cuts_replies) = pick(
            &mut self.rng,
            &[(true, true), (true, true), (true, false), (false, true)],
        );
        for &client in clients {
            if cuts_requests {
                self.world.inject(Fault::Cut(client, Host::Node(node)));
            }
            if cuts_replies {
                self.world.inject(Fault::Cut(Host::Node(node), client));
            }
        }

        // Late replies to earlier requests keep a connection from appearing stalled.
        if cuts_replies {
            RELAY_LIMIT
        } else {
            GRANT_TIME
        }
    }

    /// Usually injects a second fault.
    fn disturb_relays(&mut self, clients: &[Host], active: usize) -> Result {
        let standby = (active + self.rng.usize(1..self.nodes)) % self.nodes;
        let node = if one_in(&mut self.rng, 3) {
            active
        } else {
            standby
        };

        match self.rng.u8(..8) {
            0 => self.crash(node)?,
            1 => self.world.inject(Fault::Stop(node)),
            2 => self.pause(node),
            3 => self.hand_off_behind(standby, clients)?,
            4 => self.break_connection()?,
            5 => {
                let fault = self.client_fault();
                self.world.inject(fault);
            }
            // The active node sees the relays end, but their clients do not.
            6 => {
                self.world.hit(Case::RelayDiedUnseen);
                for &client in clients {
                    self.world.inject(Fault::Cut(Host::Node(standby), client));
                }
                self.world.inject(Fault::Crash(standby, Crash::Kill));
            }
            _ => return Ok(()),
        }
        self.wait(SECOND..6 * SECOND)
    }

    /// Lets `clients` reach only `standby`, and checks that they follow a handoff to any node.
    fn hand_off_behind(&mut self, standby: usize, clients: &[Host]) -> Result {
        let others = (0..self.nodes).filter(|node| *node != standby);
        for node in others.map(Host::Node) {
            for &client in clients {
                self.world.inject(Fault::Cut(client, node));
                self.world.inject(Fault::Cut(node, client));
            }
        }
        self.expect_grants(GRANT_TIME, "through the only standby")?;
        self.release_free_keys();

        self.hand_off()?;
        self.expect_grants(GRANT_TIME, "through a relay after a handoff")?;
        self.world.hit(Case::RelayFollowedHandoff);
        self.release_free_keys();
        Ok(())
    }
}

fn has_no_relays(world: &mut World) -> bool {
    let mut nodes = (0..world.plan().nodes).filter_map(|node| world.node(node));
    nodes.all(|node| node.status().relays == 0)
}
