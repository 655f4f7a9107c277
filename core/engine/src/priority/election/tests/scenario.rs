//! Drives the model through one scripted execution, with the default timing. Times are in ms.

use super::invariants;
pub(super) use super::step::LinkFault::*;
pub(super) use super::step::NodeAction::*;
pub(super) use super::step::Step;
use super::step::{LinkFault, NodeAction};
use super::world::NodeEffect;
pub(super) use super::world::{Disk, Packet, World, id};
pub(super) use crate::cluster::{HandoffError, Timing};
use crate::priority::election::PriorityElection;
pub(super) use crate::priority::election::{
    Effect, ElectionEvent, LinkEvent, Notice, PromotionReason, ServingMode,
};
pub(super) use crate::priority::message::{ElectionMessage, HandoffStep, Heartbeat, NodeState};
use fairlock_protocol::Millis;

// The durations of `Timing::default()`.
pub(super) const HEARTBEAT_INTERVAL: u64 = 250;
pub(super) const FAILURE_TIMEOUT: u64 = 1000;
pub(super) const DISCOVERY_TIMEOUT: u64 = 30_000;
pub(super) const PREEMPT_DELAY: u64 = 2000;
pub(super) const PREEMPT_RESET: u64 = 600_000;
pub(super) const DRAIN_TIMEOUT: u64 = 2000;

/// How often a node tests a disk that has failed.
pub(super) const DISK_RETRY_INTERVAL: u64 = 1000;
/// Long enough for a failover or a preemption without backoff to complete.
pub(super) const SETTLE: u64 = FAILURE_TIMEOUT + PREEMPT_DELAY;
/// Far longer than a failover or a preemption takes, but shorter than discovery.
pub(super) const LONG_RUN: u64 = 20_000;

/// A term far above those that the nodes reach by themselves.
pub(super) const HIGH_TERM: u32 = 1000;

/// How long [`Scenario::until`] waits. It is twice the longest delay of a preemption.
const MAX_WAIT: u64 = 600_000;
/// The number of steps after which a run counts as a livelock. A margin, not a derived bound.
const MAX_STEPS: usize = 1_000_000;

/// A [`World`], and the effects that its nodes have had so far.
pub(super) struct Scenario {
    pub(super) world: World,
    /// Kept outside the world, which is cloned for every step.
    effects: Vec<NodeEffect>,
}

impl Scenario {
    /// All nodes are down.
    pub(super) fn new(size: usize) -> Self {
        let mut world = World::new(size, Timing::default());
        world.effects = Some(Vec::new());
        Self {
            world,
            effects: Vec::new(),
        }
    }

    /// Node 0 is active, and the others are synced.
    pub(super) fn converged(size: usize) -> Self {
        let mut scenario = Self::new(size);
        for node in 0..size {
            scenario.node(Start, node);
        }
        scenario.run(SETTLE);
        assert!(scenario.world.has_converged(), "{}", scenario.world);
        scenario
    }

    /// Node 0 is isolated, and both it and node 1 are active.
    pub(super) fn split(size: usize) -> Self {
        let mut scenario = Self::converged(size);
        scenario.node(Isolate, 0);
        scenario.run(SETTLE);
        assert_eq!(scenario.world.serving(), [0, 1]);
        scenario
    }

    /// Node 1 has taken over after a crash of node 0, which is now its synced standby.
    pub(super) fn restarted_first_node(size: usize) -> Self {
        let mut scenario = Self::converged(size);
        scenario.node(Crash, 0);
        scenario.run(FAILURE_TIMEOUT);
        scenario.node(Start, 0);
        scenario.until(|sim| sim.election(0).replica().synced);

        // Deliver the heartbeat that reports the sync.
        scenario.run(0);
        scenario
    }

    /// Applies one step, and checks the invariants.
    pub(super) fn step(&mut self, step: Step) {
        let before = self.world.clone();
        self.world.apply(step);
        self.collect_effects();
        if let Err(error) = invariants::check(&before, step, &self.world) {
            panic!("{error}\n{before}{step:?}\n{}", self.world);
        }
    }

    /// Applies `action` to a node, as one step.
    pub(super) fn node(&mut self, action: NodeAction, node: usize) {
        self.step(Step::Node(action, node));
    }

    /// Applies `fault` to a link, as one step.
    pub(super) fn link(&mut self, fault: LinkFault, from: usize, to: usize) {
        self.step(Step::Link(fault, from, to));
    }

    /// Passes an event to a node, without checking the invariants.
    pub(super) fn inject(&mut self, node: usize, event: ElectionEvent) {
        self.world.inject(node, event);
        self.collect_effects();
    }

    pub(super) fn inject_heartbeat(&mut self, from: usize, to: usize, heartbeat: Heartbeat) {
        self.inject(
            to,
            ElectionEvent::Received(id(from), ElectionMessage::Heartbeat(heartbeat)),
        );
    }

    /// Restarts a node without closing its connections, like a power cycle.
    pub(super) fn reboot(&mut self, node: usize) {
        self.node(Crash, node);
        // Drop the notifications of the closed connections, and anything else that it has sent.
        for other in self.world.others(node) {
            self.world.link_mut(node, other).packets.clear();
        }
        self.node(Start, node);
    }

    /// Runs for `millis`. With 0, it completes the I/O in flight, which takes no time.
    pub(super) fn run(&mut self, millis: u64) {
        self.try_until(millis, |_| false);
    }

    /// Runs for `millis` and asserts `condition` after every step.
    #[track_caller]
    pub(super) fn always(&mut self, millis: u64, condition: impl Fn(&Self) -> bool) {
        let violated = self.try_until(millis, |sim| !condition(sim));
        assert!(!violated, "condition violated in\n{}", self.world);
    }

    /// Runs until `condition` holds, and returns the elapsed time.
    #[track_caller]
    pub(super) fn until(&mut self, condition: impl Fn(&Self) -> bool) -> u64 {
        let start = self.world.now;
        let holds = self.try_until(MAX_WAIT, condition);
        assert!(holds, "timed out in\n{}", self.world);
        self.world.now.since(start).0
    }

    /// Runs until only `node` serves, and returns the elapsed time.
    #[track_caller]
    pub(super) fn until_serving(&mut self, node: usize) -> u64 {
        self.until(|sim| sim.world.serving() == [node])
    }

    /// Runs until a matching handoff message is the next packet on a link.
    #[track_caller]
    pub(super) fn until_in_flight(
        &mut self,
        from: usize,
        to: usize,
        wanted: fn(HandoffStep) -> bool,
    ) {
        self.until(|sim| match sim.world.link(from, to).next_packet() {
            Some(Packet::Election(ElectionMessage::Handoff { step, .. })) => wanted(step),
            _ => false,
        });
    }

    /// Ends all faults, and runs until the highest-priority node serves and the others are synced.
    #[track_caller]
    pub(super) fn assert_converges(&mut self) {
        self.world.end_faults();
        self.until(|sim| sim.world.has_converged());
    }

    pub(super) fn election(&self, node: usize) -> &PriorityElection {
        &self.world.node(node).expect("node is up").election
    }

    pub(super) fn mode(&self, node: usize) -> ServingMode {
        self.election(node).mode()
    }

    /// Returns whether `node` has the active role. It may be frozen or paused, and so not serve.
    pub(super) fn is_active(&self, node: usize) -> bool {
        self.election(node).serving_term().is_some()
    }

    pub(super) fn term(&self, node: usize) -> u32 {
        self.election(node).serving_term().expect("node is active")
    }

    /// Counts the matching effects of all nodes so far.
    pub(super) fn count(&self, wanted: fn(Effect) -> bool) -> usize {
        self.effects
            .iter()
            .filter(|recorded| wanted(recorded.effect))
            .count()
    }

    pub(super) fn term_advances(&self) -> usize {
        self.count(|effect| matches!(effect, Effect::AdvanceTerm(_)))
    }

    /// Returns the node and the reason of each promotion so far, including the initial one.
    pub(super) fn promotions(&self) -> Vec<(usize, PromotionReason)> {
        self.effects
            .iter()
            .filter_map(|recorded| match recorded.effect {
                Effect::Promote { reason, .. } => Some((recorded.node, reason)),
                _ => None,
            })
            .collect()
    }

    fn collect_effects(&mut self) {
        let new = self.world.effects.as_mut().expect("recording is enabled");
        self.effects.append(new);
    }

    /// Runs until `condition` holds or `millis` have passed, and returns whether it holds.
    fn try_until(&mut self, millis: u64, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.world.now.after(Millis(millis));
        for _ in 0..MAX_STEPS {
            if condition(self) {
                return true;
            }

            // Take the oldest step, but do not let the clock pass the end.
            let step = self.world.ready_steps()[0];
            if step == Step::AdvanceTime && self.world.next_deadline().is_none_or(|at| at > end) {
                self.world.now = end;
                return false;
            }
            self.step(step);
        }
        panic!("livelock in\n{}", self.world);
    }
}
