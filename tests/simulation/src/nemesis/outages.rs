//! Crashes during partitions, handoffs and resyncs, and restarts of the whole cluster.

use super::{Nemesis, Result};
use crate::fault::{Crash, Fault};
use crate::plan::pick;
use crate::time::SECOND;

impl Nemesis<'_> {
    /// Crashes one or all nodes at a bad moment.
    pub(super) fn outage(&mut self) -> Result {
        let node = self.target();
        match self.rng.u8(..8) {
            0 | 1 if self.nodes > 1 => self.crash_during_partition(),
            2 => self.crash_during_handoff(node),
            3 | 4 => self.crash_during_resync(node),
            5 if self.raft => self.lose_quorum_during_handoff(node),
            5 if self.nodes > 1 && self.world.plan().has_default_discovery() => {
                self.restart_into_partition()
            }
            6 if self.raft => self.hand_off_to_restarted_node(node),
            // This also replaces any fault above whose condition does not hold.
            _ => {
                self.crash_all()?;
                self.start_all()
            }
        }
    }

    fn crash_during_partition(&mut self) -> Result {
        self.partition_for_a_while()?;
        let node = self.rng.usize(..self.nodes);
        self.crash(node)?;
        self.heal()
    }

    /// Makes `node` hand off, by a stop or a request, and crashes any node meanwhile.
    fn crash_during_handoff(&mut self, node: usize) -> Result {
        let target = self.rng.usize(..self.nodes);
        let handoff = Fault::Handoff(node, target);
        let cause = pick(&mut self.rng, &[Fault::Stop(node), handoff]);
        self.world.inject(cause);
        self.wait_round_trips()?;

        let next = self.target();
        self.crash(next)
    }

    /// Restarts any node, and crashes `node` during that node's recovery or resync.
    fn crash_during_resync(&mut self, node: usize) -> Result {
        let stopped = self.stopped_node();
        let any = self.rng.usize(..self.nodes);
        let restarted = stopped.unwrap_or(any);

        self.crash(restarted)?;
        self.wait(0..SECOND)?;
        self.world.inject(Fault::Start(restarted));

        self.wait_round_trips()?;
        self.crash(node)
    }

    /// Stops `node`, and cuts the leader off while a handoff may be in progress.
    fn lose_quorum_during_handoff(&mut self, node: usize) -> Result {
        self.world.inject(Fault::Stop(node));
        self.wait_round_trips()?;
        self.depose()
    }

    /// Restarts all nodes into a partition, so that clients reconnect before the nodes do.
    ///
    /// A returning client can end a node's discovery after 5 s (Clustering 3), and the partition
    /// heals on either side of that time. This needs the default `discovery_timeout` of 30 s. With
    /// the simulator's usual 3 s, every node would stop waiting first.
    fn restart_into_partition(&mut self) -> Result {
        self.crash_all()?;
        self.partition();
        self.start_all()?;
        self.wait(4 * SECOND..9 * SECOND)?;
        self.heal()
    }

    /// Stops `node`, and ends its handoff with the election of a node that has just restarted.
    fn hand_off_to_restarted_node(&mut self, node: usize) -> Result {
        self.world.inject(Fault::Stop(node));
        self.wait_round_trips()?;

        let next = self.rng.usize(..self.nodes);
        self.world.inject(Fault::Crash(next, Crash::Kill));
        self.world.inject(Fault::Start(next));
        self.world.inject(Fault::Elect(next));
        Ok(())
    }
}
