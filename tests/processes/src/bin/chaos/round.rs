//! Derives the effects that a round of faults may have had on each client.

use crate::nemesis::Fault;
use fairlock_processes::history::{Effect, FaultWindow, RECOVERY, SECOND, Timestamp, now};

/// The most that a connected standby is assumed to lag, in nanoseconds.
pub(crate) const REPLICATION_LAG: u64 = SECOND / 2;

/// A client's loss of contact with a node.
struct Cut {
    /// The client's ID, or `None` for all clients.
    client: Option<u64>,
    /// The node's index, or `None` for all nodes.
    node: Option<usize>,
    /// When the injection of its fault began.
    from: Timestamp,
    /// When it had taken effect.
    to: Timestamp,
}

/// What happened during one round of faults.
#[derive(Default)]
pub(crate) struct Round {
    faults: Vec<Fault>,
    /// Whether the round has a single fault, and began with node 0 as the only active node. That
    /// node has the highest priority, so no preemption or merge can replace it.
    has_stable_active: bool,
    start: Timestamp,
    /// When the injection of the latest fault, or the repair, began.
    step: Timestamp,
    cuts: Vec<Cut>,
    /// Whether a node was killed or paused.
    has_crash: bool,
}

impl Round {
    pub(crate) fn start(faults: &[Fault], active: &[usize]) -> Round {
        let start = now();
        Round {
            faults: faults.to_vec(),
            has_stable_active: faults.len() == 1 && active == [0],
            start,
            step: start,
            ..Round::default()
        }
    }

    /// Marks the start of the next fault's injection, or of the repair.
    pub(crate) fn next_step(&mut self) {
        self.step = now();
    }

    /// Records that the current step has cut a client off from a node. `None` stands for all.
    pub(crate) fn cut(&mut self, client: Option<u64>, node: Option<usize>) {
        self.cuts.push(Cut {
            client,
            node,
            from: self.step,
            to: now(),
        });
    }

    /// Records that the current step has cut the link between two nodes. A client that an earlier
    /// step had cut off from one of them may have reached it through the other until now.
    pub(crate) fn cut_relays(&mut self, one: usize, other: usize) {
        let may_be_relayed = |cut: &&Cut| {
            let is_earlier = cut.from < self.step;
            is_earlier && cut.client.is_some() && [Some(one), Some(other)].contains(&cut.node)
        };
        let relayed = self.cuts.iter().filter(may_be_relayed);
        let relayed = Vec::from_iter(relayed.map(|cut| (cut.client, cut.node)));

        for (client, node) in relayed {
            self.cut(client, node);
        }
    }

    /// Records that a node was killed or paused.
    pub(crate) fn crash(&mut self, node: usize) {
        self.has_crash = true;
        self.cut(None, Some(node));
    }

    /// Records that a node may have stepped down long before it could merge its grants, so that its
    /// clients reached the other side first (Clustering 17).
    pub(crate) fn delay_merge(&mut self) {
        if !self.spares_clients() {
            self.cut(None, None);
        }
    }

    /// Records a stall of the machine, after which any client may have given up on its node.
    pub(crate) fn stall(&mut self, from: Timestamp, to: Timestamp) {
        if to > self.start {
            self.cuts.push(Cut {
                client: None,
                node: None,
                from,
                to,
            });
        }
    }

    /// Returns whether all clients could reach the active node throughout.
    fn spares_clients(&self) -> bool {
        let is_from_standby = |cut: &Cut| cut.node.is_some_and(|node| node > 0);
        self.has_stable_active && self.cuts.iter().all(is_from_standby)
    }

    /// Returns the windows of a round whose clients have just recovered.
    pub(crate) fn finish(&self, repaired: Timestamp, converged: Timestamp) -> Vec<FaultWindow> {
        let recovered = now();
        let window = |effect, client, from, to: Timestamp| FaultWindow {
            effect,
            client,
            from,
            // The limit keeps a slow recovery from extending the window that excuses it.
            to: to.min(repaired + RECOVERY),
            repaired,
        };
        let mut windows = Vec::new();

        // A client's pause or cut is an outage only for that client.
        if self.node_faults().count() == 0 {
            for cut in &self.cuts {
                windows.push(window(Effect::Outage, cut.client, cut.from, recovered));
            }
            return windows;
        }

        // Any other round is an outage for all, unless a standby only stopped, crashed or paused.
        let changes_members = self.node_faults().any(Fault::changes_members);
        if !self.spares_clients() || self.is_split_brain() || changes_members {
            windows.push(window(Effect::Outage, None, self.start, recovered));
        }

        // Grants from shortly before the round may not have reached the standbys.
        let replicated = self.start - REPLICATION_LAG;
        if self.is_split_brain() {
            windows.push(window(Effect::SplitBrain, None, replicated, converged));
        }

        // Only a client that had to leave its node may have lost a lock.
        if self.spares_clients() {
            return windows;
        }
        for cut in &self.cuts {
            let left_node = Effect::LeftNode(cut.node);
            if self.is_split_brain() {
                let follows_first_fault = cut.from > self.start;
                let effect = if follows_first_fault {
                    Effect::ChangedSides(cut.from)
                } else {
                    left_node
                };
                windows.push(window(effect, cut.client, replicated, converged));
            } else if cut.node.is_some() && (self.has_crash || self.combines_node_faults()) {
                // A graceful stop on its own does not get here: its handoff loses no grant.
                windows.push(window(left_node, None, replicated, cut.to));
            }
        }
        windows
    }

    /// Returns the faults that affect the nodes or the network, rather than only a client.
    fn node_faults(&self) -> impl Iterator<Item = Fault> {
        let faults = self.faults.iter().copied();
        faults.filter(|fault| !matches!(fault, Fault::PauseClient | Fault::CutClient))
    }

    fn combines_node_faults(&self) -> bool {
        self.node_faults().count() > 1
    }

    /// Returns whether several nodes may have been active at once.
    fn is_split_brain(&self) -> bool {
        // Paused nodes can miss each other's terms, like the sides of a partition.
        let has_pause = self.faults.contains(&Fault::Pause);
        self.node_faults().any(Fault::is_partition) || (has_pause && self.combines_node_faults())
    }
}
