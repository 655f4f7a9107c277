//! Faults behind a load balancer. The checkers excuse any client whose route is broken, so each
//! fault has a time limit of its own (Clients 4 and 16). The README lists the limits.

use super::{GRANT_TIME, Nemesis, Result, all_hold_free_keys};
use crate::coverage::Case;
use crate::fault::{Crash, Fault};
use crate::network::{Host, Socket};
use crate::time::{MS, Micros, SECOND};
use crate::world::World;

/// How soon every client must get a free key after its flows have gone silent.
const SILENCE_LIMIT: Micros = 4 * SECOND;
/// The same, after its flows have been reset.
const RESET_LIMIT: Micros = 500 * MS;
/// The same, after the failover from a frozen node.
const FREEZE_LIMIT: Micros = 3 * SECOND;
/// The same, after the failover from a crashed node.
const CRASH_LIMIT: Micros = 2 * SECOND;
/// The same, during a split brain. No client's node has failed, so this is only a margin.
const SPLIT_BRAIN_LIMIT: Micros = SECOND;

/// How long the active node is frozen: well beyond a failover and [`FREEZE_LIMIT`].
const FREEZE_TIME: Micros = 10 * SECOND;
/// How long the clients get to reconnect, and to verify their locks, after a reset. A margin.
const RECONNECT_TIME: Micros = 3 * SECOND;
/// The time between two faults. It outlasts [`FREEZE_TIME`], and the 10 s after which a client
/// closes a silent connection (Clients 4).
const RECOVERY_TIME: Micros = 12 * SECOND;

impl Nemesis<'_> {
    /// Injects one fault, and checks how soon the clients are served again.
    pub(super) fn fault_behind_balancer(&mut self) -> Result {
        // A client that has never used a node may choose either side of a split brain.
        self.expect_grants(GRANT_TIME, "without a fault")?;
        self.release_free_keys();

        // Meanwhile the clients may close the connections that they do not need.
        self.wait(SECOND..7 * SECOND)?;
        let [active] = self.world.serving()[..] else {
            return Ok(());
        };

        // The last fault is a split brain, which only priority mode has.
        let kinds = if self.raft { 4 } else { 5 };
        match self.rng.u8(..kinds) {
            0 => {
                self.break_flows(Fault::Silence);
                self.expect_grants(SILENCE_LIMIT, "after its flows went silent")?;
                self.world.hit(Case::ServedAfterSilence);
            }
            1 => {
                self.break_flows(Fault::Reset);
                self.expect_grants(RESET_LIMIT, "after its flows were reset")?;
                self.world.hit(Case::ServedAfterReset);
            }
            2 => self.freeze_active_node(active)?,
            3 => self.crash_active_node(active)?,
            _ => self.reset_during_split_brain(active)?,
        }
        self.release_free_keys();

        // The next fault must not coincide with silent sockets or with a preemption.
        self.world.set_light_load(true);
        self.world.run_for(RECOVERY_TIME)
    }

    fn freeze_active_node(&mut self, active: usize) -> Result {
        self.world.inject(Fault::Pause(active, FREEZE_TIME));
        if self.raft {
            // The model may pause only the node's thread, which causes no election. Force one if
            // no other node serves after `failure_timeout`.
            let timing = self.world.plan().config.cluster.timing;
            self.world.run_for(timing.failure_timeout.0 * MS)?;
            if self.world.serving().is_empty() {
                self.world.inject(Fault::Elect((active + 1) % self.nodes));
            }
        }

        self.await_successor(active)?;
        self.expect_grants(FREEZE_LIMIT, "after its node froze")?;
        self.world.hit(Case::ServedAfterFreeze);
        Ok(())
    }

    fn crash_active_node(&mut self, active: usize) -> Result {
        self.world.inject(Fault::Crash(active, Crash::Kill));

        self.await_successor(active)?;
        self.expect_grants(CRASH_LIMIT, "after its node crashed")?;
        self.world.hit(Case::ServedAfterCrash);

        self.world.inject(Fault::Start(active));
        Ok(())
    }

    /// Isolates the active node from its peers, and checks that a reset moves no client to the
    /// other side.
    fn reset_during_split_brain(&mut self, active: usize) -> Result {
        let peers = (0..self.nodes).filter(|node| *node != active);
        for peer in peers.map(Host::Node) {
            self.world.inject(Fault::Cut(Host::Node(active), peer));
            self.world.inject(Fault::Cut(peer, Host::Node(active)));
        }
        self.await_successor(active)?;

        // A client that changes sides loses these locks.
        self.expect_grants(SPLIT_BRAIN_LIMIT, "during a split brain")?;

        self.wait(SECOND..6 * SECOND)?;
        self.break_flows(Fault::Reset);
        self.world.run_for(RECONNECT_TIME)?;
        self.expect_now("a client changed sides after a reset", all_hold_free_keys)?;
        self.world.hit(Case::StayedInSplitBrain);

        self.world.inject(Fault::Heal);
        Ok(())
    }

    /// Applies `fault` to every open connection of every client.
    fn break_flows(&mut self, fault: fn(Socket) -> Fault) {
        for socket in self.world.network().open_sockets() {
            if self.world.network().is_client_end(socket) {
                self.world.inject(fault(socket));
            }
        }
    }

    /// Runs until a node other than `active` serves. The failover itself is not timed here, so the
    /// limit is generous.
    fn await_successor(&mut self, active: usize) -> Result {
        let serves = |world: &mut World| world.serving().iter().any(|node| *node != active);
        self.expect_within(GRANT_TIME, "no other node took over", serves)
    }
}
