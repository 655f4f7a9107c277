//! Slow and lossy paths between the clients and healthy nodes, within the limit of Clients 4.

use super::{Nemesis, Result};
use crate::fault::Fault;
use crate::network::{Host, Path};
use crate::plan::{one_in, pick};
use crate::time::{MS, Micros, SECOND};

/// The pause of a single node that its clients must tolerate like a slow path. It is a little
/// shorter than [`TOLERATED_GAP`].
const TOLERATED_PAUSE: Micros = 3500 * MS;
/// The longest time for which a path that clients must tolerate delivers nothing (Clients 4).
const TOLERATED_GAP: Micros = 4 * SECOND;
/// Outlasts a silent connection, which the client closes after 10 s.
const SILENCE_TIME: Micros = 12 * SECOND;

/// The slow paths of an episode that also cuts them for a while. See [`path`] for the units.
const PATHS_WITH_GAPS: &[Path] = &[path(0, 0, 0), path(300, 0, 0), path(300, 900, 0)];
/// The slow paths of any other episode. Those that lose more than the 2% of Clients 4 have much
/// shorter round trips than its 2.5 s.
const PATHS_WITHOUT_GAPS: &[Path] = &[
    path(80, 0, 5),
    path(600, 0, 2),
    path(600, 600, 10),
    path(300, 2200, 0),
    path(1100, 0, 0),
    path(1800, 0, 2),
    path(2500, 0, 0),
];

const fn path(round_trip_ms: u64, jitter_ms: u64, loss_percent: u8) -> Path {
    Path {
        round_trip: round_trip_ms * MS,
        jitter: jitter_ms * MS,
        loss: loss_percent,
    }
}

impl Nemesis<'_> {
    /// Delays the clients' requests in one of the ways that must cost no waiter its position.
    pub(super) fn slow_episode(&mut self) -> Result {
        // A slow path may allow no new connection, so let the clients find the active node first.
        self.wait(2 * SECOND..3 * SECOND)?;

        let network = self.world.network();
        let mut sockets = network.open_sockets();
        sockets.retain(|socket| network.is_client_end(*socket));

        let roll = self.rng.u8(..8);
        let socket = self.rng.choice(sockets);
        match (roll, socket) {
            (0, _) if self.nodes == 1 => {
                self.world.inject(Fault::Pause(0, TOLERATED_PAUSE));
                self.world.run_for(TOLERATED_PAUSE)
            }
            (1, Some(socket)) => {
                self.world.inject(Fault::Silence(socket));
                self.world.run_for(SILENCE_TIME)
            }
            // The requests arrive after they have been retried, completed or cancelled.
            (2 | 3, Some(socket)) => {
                let duration = self.rng.u64(2 * SECOND..8 * SECOND);
                self.world.inject(Fault::Stall(socket, duration));
                self.world.run_for(duration)
            }
            _ => self.slow_paths(),
        }
    }

    /// Slows down about half of the clients, so that the others could overtake them. Sometimes
    /// their paths also have gaps.
    fn slow_paths(&mut self) -> Result {
        let clients = 0..self.world.plan().clients.div_ceil(2);
        let has_gaps = one_in(&mut self.rng, 3);

        let paths = if has_gaps {
            PATHS_WITH_GAPS
        } else {
            PATHS_WITHOUT_GAPS
        };
        for client in clients.clone() {
            let path = pick(&mut self.rng, paths);
            self.world.inject(Fault::SlowPath(client, path));
        }

        // Without gaps, no links are cut, and the rounds below only let the time pass.
        let mut links = Vec::new();
        if has_gaps {
            for client in clients.map(Host::Client) {
                for node in (0..self.nodes).map(Host::Node) {
                    links.extend([(client, node), (node, client)]);
                }
            }
        }

        let rounds = self.rng.u8(1..=3);
        for _ in 0..rounds {
            for &(from, to) in &links {
                self.world.inject(Fault::Cut(from, to));
            }
            self.wait(SECOND..TOLERATED_GAP)?;

            for &(from, to) in &links {
                self.world.inject(Fault::HealLink(from, to));
            }
            self.wait(2 * SECOND..5 * SECOND)?;
        }

        self.world.inject(Fault::Heal);
        Ok(())
    }
}
