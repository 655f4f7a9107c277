//! Ordinary operations: restarts, crashes, reboots and handoffs, with slow disks and overload.

use super::{GRANT_TIME, Nemesis, Result};
use crate::coverage::Case;
use crate::fault::{Crash, Fault};
use crate::plan::{one_in, pick};
use crate::time::{MS, Micros, SECOND};
use crate::world::World;
use fairlock_engine::journal::Durability;

/// How long a node that restarts without its peers may take to serve its returning holders, apart
/// from the fsyncs of its start.
const RESTART_TIME: Micros = 10 * SECOND;

impl Nemesis<'_> {
    /// Does what operators and their hosts do, in any order and without waiting for the cluster.
    pub(super) fn ordinary_operations(&mut self) -> Result {
        let slows_disks = one_in(&mut self.rng, 3);
        if slows_disks {
            // Some faults appear only near the limit, so a third of these runs use it.
            let slowest = self.rng.u64(100 * MS..3 * SECOND).min(2 * SECOND);
            self.slowest_fsync = slowest;
            for node in 0..self.nodes {
                let other = self.rng.u64(..slowest);
                let time = pick(&mut self.rng, &[0, other, slowest, slowest]);
                self.world.inject(Fault::SlowDisk(node, time));
            }
        }

        if self.world.checker().is_settled() && (slows_disks || one_in(&mut self.rng, 4)) {
            self.hold_free_key()?;
        }

        for _ in 0..self.rng.u8(2..16) {
            self.ordinary_operation()?;
            // Zero stands for a pause of a few round trips.
            match pick(&mut self.rng, &[0, 0, 300 * MS, 1500 * MS, 5 * SECOND]) {
                0 => self.wait_round_trips()?,
                longest => self.wait(0..longest)?,
            }
        }

        // Occasionally the stopped nodes stay down.
        if !one_in(&mut self.rng, 8) {
            self.start_all()?;
        }
        Ok(())
    }

    /// Starts, stops, crashes, reboots or overloads a node, or requests a handoff.
    fn ordinary_operation(&mut self) -> Result {
        let node = self.target();
        let roll = self.rng.u8(..16);
        let stopped = self.stopped_node();

        let fault = match (roll, stopped) {
            (..4, Some(stopped)) => Fault::Start(stopped),
            (4..6, Some(stopped)) => Fault::Boot(stopped, self.rng.u64(..=20 * SECOND)),
            // A restart that does not wait for the previous node to sync.
            (6..9, Some(stopped)) => {
                self.world.hit(Case::StopDuringStart);
                let mut faults = [Fault::Start(stopped), Fault::Stop(node)];
                self.rng.shuffle(&mut faults);
                self.world.inject(faults[0]);
                self.wait_round_trips()?;
                faults[1]
            }
            (..3 | 9..11, _) => Fault::Stop(node),
            (..6 | 11, _) => return self.crash(node),
            // A reboot that may be over before the peers notice it.
            (6 | 12, _) => {
                self.world.inject(Fault::Crash(node, Crash::PowerLoss));
                self.wait(0..1500 * MS)?;
                Fault::Start(node)
            }
            (7 | 13, _) => Fault::Overload(node, !one_in(&mut self.rng, 3)),
            // A busy client reads its replies from both nodes of a handoff in any order.
            _ => {
                let client = self.rng.usize(..self.world.plan().clients);
                self.world.inject(Fault::PauseClient(client, 400 * MS));
                self.wait(0..300 * MS)?;
                return self.hand_off();
            }
        };
        self.world.inject(fault);
        Ok(())
    }

    /// Checks that a client gets a free key in time, and sometimes that it keeps the lock through
    /// a restart of the active node while the other nodes are down.
    fn hold_free_key(&mut self) -> Result {
        let client = self.rng.usize(..self.world.plan().clients);
        let key = format!("free{}", self.world.now());
        let holds = |world: &mut World| world.workload(client).holds_free_key();
        self.world.workload(client).hold_free_key(&key);

        // A preemption may still be due, and starts the request again.
        while !holds(self.world) {
            let serving = self.world.serving();
            let ends = |world: &mut World| holds(world) || world.serving() != serving;
            self.expect_within(GRANT_TIME, &format!("{key} was not granted"), ends)?;
        }
        self.world.hit(Case::FreeKeyGranted);

        if self.world.plan().journal.durability != Durability::Ephemeral && self.rng.bool() {
            self.restart_alone()?;
            self.expect_within(0, &format!("{key} was lost in a restart"), holds)?;
        }
        self.world.workload(client).release_free_key();
        Ok(())
    }

    /// Stops the standbys and then restarts the active node (Clustering 3).
    fn restart_alone(&mut self) -> Result {
        let [active] = self.world.serving()[..] else {
            return Ok(());
        };

        for node in (0..self.nodes).filter(|node| *node != active) {
            let crash = Fault::Crash(node, self.crash_kind());
            let fault = pick(&mut self.rng, &[Fault::Stop(node), crash]);
            self.world.inject(fault);
        }
        self.wait(3 * SECOND..5 * SECOND)?;

        // A preemption may have been in progress.
        if self.world.serving() != [active] {
            return Ok(());
        }

        self.world.hit(Case::RestartedAlone);
        let faults = [Fault::Stop(active), Fault::Crash(active, Crash::Kill)];
        self.world.inject(pick(&mut self.rng, &faults));
        while self.world.node(active).is_some() {
            self.world.run_for(100 * MS)?;
        }

        self.wait(0..SECOND)?;
        self.world.inject(Fault::Start(active));

        let limit = RESTART_TIME + 2 * self.slowest_fsync;
        let serves = |world: &mut World| world.serving() == [active];
        self.expect_within(limit, "the restarted node did not serve", serves)?;

        // Give the holders time to verify their locks.
        self.world.run_for(SECOND)
    }
}
