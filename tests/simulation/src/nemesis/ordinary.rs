//! Ordinary operations: restarts, crashes, reboots and handoffs, with slow disks and overload.

use super::{GRANT_TIME, Nemesis, Result};
use crate::coverage::Case;
use crate::fault::{Crash, Fault};
use crate::plan::{one_in, pick};
use crate::time::{MS, Micros, SECOND};
use crate::world::World;
use fairlock_engine::journal::Durability;

/// How long a node that restarts without its peers may take to serve its returning holders, apart
/// from the fsyncs of its start. It waits for 5 s after the first one's hello (Clustering 3), and
/// the rest is a margin.
const RESTART_TIME: Micros = 10 * SECOND;
/// How many fsyncs such a start may take.
const RESTART_FSYNCS: u64 = 2;
/// The slowest fsync that clients must tolerate (Clients 4).
const MAX_FSYNC_TIME: Micros = 2 * SECOND;
/// The longest time for which a rebooted host has no network. It is within the default
/// `discovery_timeout` of 30 s.
const MAX_NETWORK_DELAY: Micros = 20 * SECOND;
/// How long a busy client is paused.
const CLIENT_PAUSE: Micros = 400 * MS;

impl Nemesis<'_> {
    /// Does what operators and their hosts do, in any order and without waiting for the cluster.
    pub(super) fn ordinary_operations(&mut self) -> Result {
        let slows_disks = one_in(&mut self.rng, 3);
        if slows_disks {
            self.slow_down_disks();
        }

        let is_settled = self.world.checker().is_settled();
        let checks_free_key = is_settled && (slows_disks || one_in(&mut self.rng, 4));
        if checks_free_key {
            self.expect_free_key()?;
        }

        let operations = self.rng.u8(2..16);
        for _ in 0..operations {
            self.ordinary_operation()?;
            self.wait_between_operations()?;
        }

        // Occasionally the stopped nodes stay down.
        if !one_in(&mut self.rng, 8) {
            self.start_all()?;
        }
        Ok(())
    }

    /// Gives each disk a new fsync time, which is often the slowest one.
    fn slow_down_disks(&mut self) {
        // Some faults appear only near the limit, so a third of the range is clamped to it.
        let slowest = self.rng.u64(100 * MS..3 * SECOND).min(MAX_FSYNC_TIME);
        self.slowest_fsync = slowest;

        for node in 0..self.nodes {
            let faster = self.rng.u64(..slowest);
            let time = pick(&mut self.rng, &[0, faster, slowest, slowest]);
            self.world.inject(Fault::SlowDisk(node, time));
        }
    }

    /// Waits for anything from a few round trips to seconds.
    fn wait_between_operations(&mut self) -> Result {
        let limits = [
            None,
            None,
            Some(300 * MS),
            Some(1500 * MS),
            Some(5 * SECOND),
        ];
        match pick(&mut self.rng, &limits) {
            Some(longest) => self.wait(0..longest),
            None => self.wait_round_trips(),
        }
    }

    /// Starts, stops, crashes, reboots or overloads a node, or requests a handoff.
    fn ordinary_operation(&mut self) -> Result {
        let node = self.target();
        let roll = self.rng.u8(..16);
        let stopped = self.stopped_node();

        match (roll, stopped) {
            (0..4, Some(stopped)) => self.world.inject(Fault::Start(stopped)),
            (4..6, Some(stopped)) => {
                let network_delay = self.rng.u64(..=MAX_NETWORK_DELAY);
                self.world.inject(Fault::Boot(stopped, network_delay));
            }
            (6..9, Some(stopped)) => self.stop_during_start(node, stopped)?,

            // If all nodes run, the other operations share the rolls above.
            (9..11, _) | (0..3, None) => self.world.inject(Fault::Stop(node)),
            (11, _) | (3..6, None) => self.crash(node)?,
            (12, _) | (6, None) => self.reboot_quickly(node)?,
            (13, _) | (7, None) => {
                let is_overloaded = !one_in(&mut self.rng, 3);
                self.world.inject(Fault::Overload(node, is_overloaded));
            }
            _ => self.hand_off_with_busy_client()?,
        }
        Ok(())
    }

    /// Stops `node` and starts `stopped`, in either order, like a rolling restart that does not
    /// wait for the previous node to sync.
    fn stop_during_start(&mut self, node: usize, stopped: usize) -> Result {
        self.world.hit(Case::StopDuringStart);
        let mut faults = [Fault::Start(stopped), Fault::Stop(node)];
        self.rng.shuffle(&mut faults);

        self.world.inject(faults[0]);
        self.wait_round_trips()?;
        self.world.inject(faults[1]);
        Ok(())
    }

    /// Reboots a node so quickly that its peers may not notice.
    fn reboot_quickly(&mut self, node: usize) -> Result {
        self.world.inject(Fault::Crash(node, Crash::PowerLoss));
        self.wait(0..1500 * MS)?;
        self.world.inject(Fault::Start(node));
        Ok(())
    }

    /// Hands off during a client's pause. The client then reads both nodes' replies in any order.
    fn hand_off_with_busy_client(&mut self) -> Result {
        let client = self.rng.usize(..self.world.plan().clients);
        self.world.inject(Fault::PauseClient(client, CLIENT_PAUSE));
        self.wait(0..CLIENT_PAUSE * 3 / 4)?;
        self.hand_off()
    }

    /// Checks that a client gets a free key in time, and sometimes that it keeps the lock through
    /// a restart of the active node while the other nodes are down.
    fn expect_free_key(&mut self) -> Result {
        let client = self.rng.usize(..self.world.plan().clients);
        let key = format!("free{}", self.world.now());
        let holds = |world: &mut World| world.workload(client).holds_free_key();
        self.world.workload(client).hold_free_key(&key);

        // The request queues during a pause of grants (Durability 9).
        let pause_end = self.world.checker().grant_pause_end();
        self.world
            .run_for(pause_end.saturating_sub(self.world.now()))?;

        // The limit restarts whenever the active node changes, as in a preemption (Clients 4).
        while !holds(self.world) {
            let serving = self.world.serving();
            let ends = |world: &mut World| holds(world) || world.serving() != serving;
            self.expect_within(GRANT_TIME, &format!("{key} was not granted"), ends)?;
        }
        self.world.hit(Case::FreeKeyGranted);

        let has_journal = self.world.plan().journal.durability != Durability::Ephemeral;
        let restarts = has_journal && self.rng.bool();
        if restarts {
            self.restart_alone()?;
            self.expect_now(&format!("{key} was lost in a restart"), holds)?;
        }
        self.world.workload(client).release_free_key();
        Ok(())
    }

    /// Stops the standbys and then restarts the active node (Clustering 3). The restart is skipped
    /// unless the same single node serves before and after the standbys stop.
    fn restart_alone(&mut self) -> Result {
        let [active] = self.world.serving()[..] else {
            return Ok(());
        };

        for node in (0..self.nodes).filter(|node| *node != active) {
            let crash = Fault::Crash(node, self.crash_kind());
            let fault = pick(&mut self.rng, &[Fault::Stop(node), crash]);
            self.world.inject(fault);
        }
        // Well beyond the `failure_timeout` of 1 s, so the active node notices that it is alone.
        self.wait(3 * SECOND..5 * SECOND)?;

        // A preemption may have been in progress.
        if self.world.serving() != [active] {
            return Ok(());
        }

        self.world.hit(Case::RestartedAlone);
        let faults = [Fault::Stop(active), Fault::Crash(active, Crash::Kill)];
        let fault = pick(&mut self.rng, &faults);
        self.world.inject(fault);
        self.await_exit(active)?;
        self.wait(0..SECOND)?;
        self.world.inject(Fault::Start(active));

        let limit = RESTART_TIME + RESTART_FSYNCS * self.slowest_fsync;
        let serves = |world: &mut World| world.serving() == [active];
        self.expect_within(limit, "the restarted node did not serve", serves)?;

        // Give the holders time to verify their locks.
        self.world.run_for(SECOND)
    }
}
