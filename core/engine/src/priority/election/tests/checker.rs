//! A breadth-first search of the model, which therefore reports a shortest counterexample.

use super::fingerprint::fingerprint;
use super::invariants;
use super::step::{LinkFault, NodeAction, Step};
use super::world::{Disk, Packet, World};
use crate::priority::election::ServingMode;
use fairlock_protocol::Millis;
use std::collections::{HashSet, VecDeque};

/// Catches a state space that has become infinite.
const MAX_STATES: usize = 1_500_000;
/// Catches a livelock, in which the clock never advances. An empirical margin.
const MAX_CONVERGENCE_STEPS: usize = 5000;
/// Exceeds the sum of all timeouts and delays in any `Timing` of the `model` tests.
const MAX_CONVERGENCE_TIME: Millis = Millis(16_000);

// The numbers of variants, which follow from the last one.
const NODE_ACTIONS: usize = NodeAction::FailDisk as usize + 1;
const LINK_FAULTS: usize = LinkFault::Replay as usize + 1;

/// How many more times each action may occur in one execution.
#[derive(Clone, Copy, Hash, Default)]
pub(super) struct Budget {
    faults: u8,
    node: [u8; NODE_ACTIONS],
    link: [u8; LINK_FAULTS],
    /// How many steps per instant may overtake an older one. `None` is unlimited.
    reorderings: Option<u8>,
}

impl Budget {
    /// Limits the total number of faults. Starts and grants do not count.
    pub(super) fn faults(count: u8) -> Self {
        Self {
            faults: count + extra_faults(),
            ..Self::default()
        }
    }

    /// Allows each of the `actions` to occur `each` times.
    pub(super) fn node(mut self, each: u8, actions: &[NodeAction]) -> Self {
        for action in actions {
            self.node[*action as usize] = each + extra_faults();
        }
        self
    }

    /// Allows each of the `faults` to occur `each` times.
    pub(super) fn link(mut self, each: u8, faults: &[LinkFault]) -> Self {
        for fault in faults {
            self.link[*fault as usize] = each + extra_faults();
        }
        self
    }

    pub(super) fn reorderings(mut self, count: u8) -> Self {
        self.reorderings = Some(count);
        self
    }

    /// Returns the counter that limits `step`, if there is one.
    fn counter(&mut self, step: Step) -> Option<&mut u8> {
        match step {
            Step::Node(action, _) => Some(&mut self.node[action as usize]),
            Step::Link(fault, ..) => Some(&mut self.link[fault as usize]),
            _ => None,
        }
    }

    /// Returns the budget that is left after `step`, or `None` if it does not allow the step.
    fn spend(mut self, step: Step) -> Option<Self> {
        if step.is_fault() {
            self.faults = self.faults.checked_sub(1)?;
        }
        if let Some(counter) = self.counter(step) {
            *counter = counter.checked_sub(1)?;
        }
        Some(self)
    }

    /// Returns the budget that is left after a step has overtaken an older one, or `None` if it
    /// does not allow that.
    fn spend_reordering(mut self) -> Option<Self> {
        if let Some(count) = self.reorderings {
            self.reorderings = Some(count.checked_sub(1)?);
        }
        Some(self)
    }
}

/// Returns the number of faults that the environment adds to every budget.
fn extra_faults() -> u8 {
    std::env::var("FAIRLOCK_MODEL_FAULTS").map_or(0, |count| count.parse().expect("a small number"))
}

/// Checks every state that is reachable within `budget`, and panics with a trace on a violation.
pub(super) fn check(root: &World, budget: Budget) {
    let max_states = if extra_faults() == 0 {
        MAX_STATES
    } else {
        usize::MAX
    };

    let mut search = Search::new(root, budget);
    while let Some(state) = search.queue.pop_front() {
        search.expand(&state);
        if search.visited.len() > max_states {
            search.tree.fail(state.id, "too many states");
        }
    }

    // Otherwise, a test would not cover what its budget suggests.
    assert_eq!(
        (search.unused.node, search.unused.link),
        Default::default(),
        "an allowed action never occurred"
    );
    println!("{} states", search.visited.len());
}

/// A state that the search has reached.
struct State {
    id: StateId,
    world: World,
    remaining: Budget,
}

struct Search<'a> {
    /// The budget at the root.
    budget: Budget,
    /// A copy of that budget, in which each action's counter is cleared when the action occurs.
    unused: Budget,
    tree: SearchTree<'a>,
    /// The states whose successors have not been visited yet.
    queue: VecDeque<State>,
    /// The fingerprints of the states that have been reached.
    visited: HashSet<u64>,
    /// The fingerprints of the states that are known to converge.
    converging: HashSet<u64>,
}

impl<'a> Search<'a> {
    fn new(root: &'a World, budget: Budget) -> Self {
        let first = State {
            id: None,
            world: root.clone(),
            remaining: budget,
        };
        Self {
            budget,
            unused: budget,
            tree: SearchTree {
                root,
                edges: Vec::new(),
            },
            queue: VecDeque::from([first]),
            visited: HashSet::new(),
            converging: HashSet::new(),
        }
    }

    /// Takes every step from `state` that its budget allows.
    fn expand(&mut self, state: &State) {
        // Liveness is checked whenever nothing is left to do in an instant.
        let ready = state.world.ready_steps();
        if ready == [Step::AdvanceTime] {
            self.check_convergence(state);
        }

        // Every ready step but the oldest overtakes another.
        self.take_step(state, ready[0], state.remaining);
        if let Some(remaining) = state.remaining.spend_reordering() {
            for &step in &ready[1..] {
                self.take_step(state, step, remaining);
            }
        }

        for step in optional_steps(&state.world) {
            self.take_step(state, step, state.remaining);
        }
    }

    /// Applies `step` if `budget` allows it, checks the invariants, and queues the resulting state
    /// if it is new.
    fn take_step(&mut self, state: &State, step: Step, budget: Budget) {
        let Some(mut remaining) = budget.spend(step) else {
            return;
        };
        // The limit on reorderings applies to each instant separately.
        if step == Step::AdvanceTime {
            remaining.reorderings = self.budget.reorderings;
        }
        if let Some(counter) = self.unused.counter(step) {
            *counter = 0;
        }

        let mut world = state.world.clone();
        world.apply(step);
        if let Err(error) = invariants::check(&state.world, step, &world) {
            let id = self.tree.add(state.id, step);
            self.tree.fail(id, &error);
        }

        let ordered = self.budget.reorderings.is_some();
        let is_new = self.visited.insert(fingerprint(&world, ordered, remaining));
        if is_new {
            let id = self.tree.add(state.id, step);
            self.queue.push_back(State {
                id,
                world,
                remaining,
            });
        }
    }

    /// Liveness: once faults end, the highest-priority node serves and the others replicate from
    /// it. This follows a single execution, which always takes the oldest step.
    fn check_convergence(&mut self, state: &State) {
        let mut world = state.world.clone();
        world.end_faults();

        let deadline = world.now.after(MAX_CONVERGENCE_TIME);
        let mut path = Vec::new();
        for steps in 0.. {
            if world.has_converged() {
                break;
            }
            if world.now > deadline || steps > MAX_CONVERGENCE_STEPS {
                let error = format!("the cluster does not converge, and ends in\n{world}");
                self.tree.fail(state.id, &error);
            }

            // Stop early at the end of an instant from which an earlier check has converged.
            let step = world.ready_steps()[0];
            if step == Step::AdvanceTime {
                let hash = fingerprint(&world, false, ());
                if self.converging.contains(&hash) {
                    break;
                }
                path.push(hash);
            }
            world.apply(step);
        }

        self.converging.extend(path);
    }
}

/// Returns the faults, repairs and external events that are possible in this state.
pub(super) fn optional_steps(world: &World) -> Vec<Step> {
    use LinkFault::*;
    use NodeAction::*;

    // The capacity only saves reallocations, because this runs for every state.
    let mut steps = Vec::with_capacity(64);
    let mut add = |possible: bool, step| {
        if possible {
            steps.push(step);
        }
    };

    add(world.has_faulty_link(), Step::Heal);
    let serving = world.serving();
    for index in 0..world.nodes.len() {
        // A handoff to the serving node would suspend preemption, and with it convergence.
        let is_target = serving.first().is_some_and(|active| *active != index);
        add(is_target, Step::Node(Handoff, index));

        let host = world.hosts[index];
        add(!host.misconfigured, Step::Node(Misconfigure, index));
        let Some(node) = world.node(index) else {
            add(true, Step::Node(Start, index));
            add(true, Step::Node(StartWiped, index));
            continue;
        };

        // Actions on a node that is up.
        let running = node.is_running();
        let leaving = matches!(node.election.mode(), ServingMode::Leave(_));
        let healthy = host.disk == Disk::Healthy;
        add(true, Step::Node(Crash, index));
        add(true, Step::Node(Isolate, index));
        add(node.is_serving(), Step::Node(Grant, index));
        add(running, Step::Node(Pause, index));
        add(!running, Step::Resume(index));
        add(running && !leaving, Step::Node(Shutdown, index));
        add(running && leaving, Step::Drained(index));
        add(healthy, Step::Node(FailDisk, index));
        add(!healthy, Step::RepairDisk(index));

        // Faults of its links. The symmetric ones are added only once per pair.
        for to in world.others(index) {
            let link = world.link(index, to);
            let reverse = world.link(to, index);
            let connected = link.state.connection.or(reverse.state.connection).is_some();
            let has_message = matches!(link.next_packet(), Some(Packet::Election(_)));
            add(!link.state.blocked, Step::Link(Block, index, to));
            add(!link.state.stalled, Step::Link(Stall, index, to));
            add(index < to, Step::Link(Partition, index, to));
            add(index < to && connected, Step::Link(Reset, index, to));
            for fault in [Lose, Duplicate, Replay] {
                add(has_message, Step::Link(fault, index, to));
            }
        }
    }
    steps
}

/// An index into [`SearchTree::edges`], or `None` for the root.
type StateId = Option<usize>;

/// How the search first reached a state.
struct Edge {
    parent: StateId,
    step: Step,
}

/// The path to every state. It stores no worlds, because the steps can be replayed from the root.
struct SearchTree<'a> {
    root: &'a World,
    edges: Vec<Edge>,
}

impl SearchTree<'_> {
    fn add(&mut self, parent: StateId, step: Step) -> StateId {
        self.edges.push(Edge { parent, step });
        Some(self.edges.len() - 1)
    }

    /// Prints the steps that lead to `state` and what each one changed, then panics.
    fn fail(&self, state: StateId, error: &str) -> ! {
        let path: Vec<usize> =
            std::iter::successors(state, |state| self.edges[*state].parent).collect();
        let mut world = self.root.clone();
        print!("{world}");

        for step in path.into_iter().rev().map(|state| self.edges[state].step) {
            match step {
                Step::Deliver(from, to) | Step::Link(LinkFault::Lose, from, to) => {
                    println!("{step:?} {:?}", world.link(from, to).packets[0].packet);
                }
                _ => println!("{step:?}"),
            }

            let before = world.to_string();
            world.apply(step);
            for (old, new) in before.lines().zip(world.to_string().lines()) {
                if old != new {
                    println!("{new}");
                }
            }
        }

        panic!("{error}");
    }
}
