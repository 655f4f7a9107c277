//! Derives from the fault schedule which guarantees of `docs/semantics.md` currently apply.
//!
//! The model does not know the nodes' roles or replication progress. It assumes deadlines instead,
//! so a cluster that recovers or replicates too slowly fails the checks too.

use crate::fault::Crash;
use crate::history::FaultEvent;
use crate::plan::{MAX_NODES, Plan};
use crate::time::{MS, Micros, NEVER, SECOND};
use fairlock_state::journal::Durability;
use fairlock_state::log::Position;

/// After this long without faults, one node is active and all other running nodes are synced.
const SETTLE_TIME: Micros = 4 * SECOND;
/// How long a journal may stay failed after its disk is repaired (Durability 6).
const JOURNAL_RETRY: Micros = 6 * SECOND;

/// Whether two nodes may have served at once since the cluster last settled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Split {
    None,
    /// Only the network failed, so the merge must keep every grant (Clustering 13).
    Partition,
    /// A disk failed, or a node fault overlapped another fault. A side can vanish before the merge.
    Lossy,
}

#[derive(Clone, Copy, Default)]
pub(super) struct NodeModel {
    pub(super) running: bool,
    pub(super) stopping: bool,
    pub(super) paused: bool,
    /// Whether it was paused since the cluster last settled, and so may have been replaced.
    pub(super) was_paused: bool,
    /// Whether it has run without interruption since the cluster last settled.
    pub(super) synced: bool,
    pub(super) started_at: Micros,
    pub(super) recovered: Position,
    pub(super) journal_healthy_at: Micros,
}

pub(super) struct Model {
    nodes: Vec<NodeModel>,
    durability: Durability,
    replication_lag: Micros,
    partitioned: bool,
    split: Split,
    quiet_since: Micros,
    settled_since: Micros,
    continuous_since: Micros,
    last_exit: Micros,
}

/// One value for each node.
pub(super) type PerNode<T> = [T; MAX_NODES];

impl Model {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            nodes: vec![NodeModel::default(); plan.nodes],
            durability: plan.journal.durability,
            replication_lag: 200 * MS + 20 * (plan.latency.end + plan.disk_latency.end),
            partitioned: false,
            split: Split::None,
            quiet_since: 0,
            settled_since: NEVER,
            continuous_since: NEVER,
            last_exit: 0,
        }
    }

    pub(super) fn nodes(&self) -> &[NodeModel] {
        &self.nodes
    }

    pub(super) fn running(&self) -> usize {
        self.nodes.iter().filter(|node| node.running).count()
    }

    pub(super) fn split(&self) -> Split {
        self.split
    }

    pub(super) fn last_exit(&self) -> Micros {
        self.last_exit
    }

    /// Returns how long a settled cluster may take to get a change into every node's journal.
    pub(super) fn replication_lag(&self) -> Micros {
        self.replication_lag
    }

    pub(super) fn is_settled(&self) -> bool {
        self.settled_since != NEVER
    }

    pub(super) fn is_settled_since(&self, time: Micros) -> bool {
        self.settled_since <= time
    }

    /// Returns whether each active node since `time` has inherited its predecessor's term and
    /// replicated state.
    pub(super) fn is_continuous_since(&self, time: Micros) -> bool {
        self.continuous_since <= time
    }

    /// Returns whether a change in `node`'s journal survives a crash. `fsynced` is set if the node
    /// had to fsync it under `journal_sync = "batch"` (Durability 1, 2, 4 and 6).
    pub(super) fn journal_survives(
        &self,
        now: Micros,
        node: usize,
        crash: Crash,
        fsynced: bool,
    ) -> bool {
        let healthy = now >= self.nodes[node].journal_healthy_at;
        match self.durability {
            Durability::Ephemeral | Durability::TermOnly => false,
            Durability::Fsync if fsynced => healthy || self.nodes.len() == 1,
            Durability::Write | Durability::Fsync => healthy && crash == Crash::Kill,
        }
    }

    pub(super) fn apply(&mut self, now: Micros, event: FaultEvent) {
        use FaultEvent::*;
        if matches!(event, WallClockStepped(_)) || (matches!(event, Healed) && !self.partitioned) {
            return;
        }
        self.split = self.split.max(self.split_after(event));
        if self.split != Split::None || self.breaks_continuity(now, event) {
            self.continuous_since = NEVER;
        }
        self.settled_since = NEVER;
        self.quiet_since = self.quiet_since.max(now);
        match event {
            Started { node, journal, .. } => {
                let node = &mut self.nodes[node];
                (node.running, node.started_at, node.recovered) = (true, now, journal);
            }
            Stopping(node) => self.nodes[node].stopping = true,
            Stopped(node) | Crashed(node, _) => {
                let node = &mut self.nodes[node];
                (node.running, node.stopping, node.paused, node.synced) = Default::default();
                self.last_exit = now;
            }
            Paused(node) => {
                let node = &mut self.nodes[node];
                (node.paused, node.was_paused, node.synced) = (true, true, false);
            }
            Resumed(node) => {
                let node = &mut self.nodes[node];
                node.paused = false;
                if node.journal_healthy_at > 0 {
                    node.journal_healthy_at = node.journal_healthy_at.max(now + JOURNAL_RETRY);
                }
            }
            DiskFailed(node) => self.nodes[node].journal_healthy_at = NEVER,
            DiskRepaired(node) => self.nodes[node].journal_healthy_at = now + JOURNAL_RETRY,
            Partitioned => self.partitioned = true,
            Healed => self.partitioned = false,
            PeerLinkStalled { until } => self.quiet_since = self.quiet_since.max(until),
            DiskReplaced(_) | WallClockStepped(_) | PeerLinkReset => {}
        }
    }

    pub(super) fn tick(&mut self, now: Micros) {
        let faulty =
            |node: &NodeModel| node.paused || node.stopping || now < node.journal_healthy_at;
        let quiet = now >= self.quiet_since + SETTLE_TIME + self.replication_lag;
        if self.is_settled()
            || !quiet
            || self.partitioned
            || self.running() == 0
            || self.nodes.iter().any(faulty)
        {
            return;
        }
        tracing::info!("settled");
        self.settled_since = now;
        self.continuous_since = self.continuous_since.min(now);
        self.split = Split::None;
        for node in &mut self.nodes {
            (node.synced, node.was_paused, node.journal_healthy_at) = (node.running, false, 0);
        }
    }

    fn split_after(&self, event: FaultEvent) -> Split {
        use FaultEvent::*;
        let settled = self.is_settled();
        // Such a node may serve again, or keep serving, if its successor disappears.
        let in_transition = self
            .nodes
            .iter()
            .any(|node| node.stopping || node.was_paused);
        match event {
            _ if self.nodes.len() == 1 => Split::None,
            Healed | Resumed(_) | Stopped(_) | DiskRepaired(_) | DiskReplaced(_) => Split::None,
            Stopping(_) | Paused(_) | PeerLinkReset if settled => Split::None,
            Partitioned | PeerLinkStalled { .. } | PeerLinkReset
                if settled || self.split == Split::Partition =>
            {
                Split::Partition
            }
            Started { .. } | Crashed(..) if self.split == Split::None && !in_transition => {
                Split::None
            }
            _ => Split::Lossy,
        }
    }

    fn breaks_continuity(&self, now: Micros, event: FaultEvent) -> bool {
        use FaultEvent::*;
        match (event, self.nodes.len()) {
            (Crashed(node, crash), 1) => !self.journal_survives(now, node, crash, false),
            (Stopped(node), 1) => !self.journal_survives(now, node, Crash::Kill, false),
            (DiskReplaced(_) | DiskFailed(_), 1) => true,
            (Crashed(..) | Stopping(_), 2..) => !self.is_settled() || self.running() == 1,
            _ => false,
        }
    }
}
