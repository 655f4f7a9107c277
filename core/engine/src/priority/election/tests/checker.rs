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
const MAX_CONVERGENCE_STEPS: usize = 5000;
/// Exceeds the sum of the model's delays.
const MAX_CONVERGENCE_TIME: Millis = Millis(16_000);

/// How many more times each action may occur in one execution.
#[derive(Clone, Copy, Hash, Default)]
pub(super) struct Budget {
    faults: u8,
    node: [u8; NodeAction::FailDisk as usize + 1],
    link: [u8; LinkFault::Replay as usize + 1],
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

    fn counter(&mut self, step: Step) -> Option<&mut u8> {
        match step {
            Step::Node(action, _) => Some(&mut self.node[action as usize]),
            Step::Link(fault, ..) => Some(&mut self.link[fault as usize]),
            _ => None,
        }
    }

    /// Returns the budget that is left after `step`, or `None` if it does not allow the step.
    fn spend(mut self, step: Step) -> Option<Self> {
        self.faults = self.faults.checked_sub(step.is_fault().into())?;
        if let Some(counter) = self.counter(step) {
            *counter = counter.checked_sub(1)?;
        }
        Some(self)
    }
}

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
    let ordered = budget.reorderings.is_some();
    let mut visited = HashSet::new();
    let mut converging = HashSet::new();
    // Each action's counter is cleared when the action first occurs.
    let mut unused = budget;
    let mut tree = SearchTree {
        root,
        edges: Vec::new(),
    };

    let mut queue = VecDeque::from([(None, root.clone(), budget)]);
    while let Some((state, world, remaining)) = queue.pop_front() {
        let ready = world.ready_steps();
        if ready == [Step::AdvanceTime]
            && let Err(error) = check_convergence(&world, &mut converging)
        {
            tree.fail(state, &error);
        }

        // Every ready step but the oldest overtakes another.
        let ready = ready
            .into_iter()
            .enumerate()
            .map(|(rank, step)| (step, rank > 0));
        let optional = optional_steps(&world).into_iter().map(|step| (step, false));
        for (step, overtakes) in ready.chain(optional) {
            let Some(mut remaining) = remaining.spend(step) else {
                continue;
            };
            match &mut remaining.reorderings {
                Some(0) if overtakes => continue,
                Some(count) if overtakes => *count -= 1,
                count if step == Step::AdvanceTime => *count = budget.reorderings,
                _ => {}
            }

            if let Some(counter) = unused.counter(step) {
                *counter = 0;
            }

            let mut next = world.clone();
            next.apply(step);
            if let Err(error) = invariants::check(&world, step, &next) {
                let state = tree.add(state, step);
                tree.fail(state, &error);
            }

            if visited.insert(fingerprint(&next, ordered, remaining)) {
                queue.push_back((tree.add(state, step), next, remaining));
            }
        }

        if visited.len() > max_states {
            tree.fail(state, "too many states");
        }
    }

    assert_eq!(
        (unused.node, unused.link),
        Default::default(),
        "an allowed action never occurred"
    );
    println!("{} states", visited.len());
}

/// Returns the faults, repairs and external events that are possible in this state.
pub(super) fn optional_steps(world: &World) -> Vec<Step> {
    use LinkFault::*;
    use NodeAction::*;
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

        for to in world.others(index) {
            let link = world.link(index, to);
            let reverse = world.link(to, index);
            let connected = link.state.connection.or(reverse.state.connection).is_some();
            let has_message = matches!(link.packets.first(), Some((_, Packet::Election(_))));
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

/// Liveness: once faults end, the highest-priority node serves and the others replicate from it.
///
/// `converging` holds the fingerprints of the states that are already known to converge.
fn check_convergence(world: &World, converging: &mut HashSet<u64>) -> Result<(), String> {
    let mut world = world.clone();
    world.end_faults();

    let deadline = world.now.after(MAX_CONVERGENCE_TIME);
    let mut path = Vec::new();
    for steps in 0.. {
        if world.has_converged() {
            break;
        }
        if world.now > deadline || steps > MAX_CONVERGENCE_STEPS {
            return Err(format!(
                "the cluster does not converge, and ends in\n{world}"
            ));
        }

        let step = world.ready_steps()[0];
        if step == Step::AdvanceTime {
            let state = fingerprint(&world, false, ());
            if converging.contains(&state) {
                break;
            }
            path.push(state);
        }
        world.apply(step);
    }

    converging.extend(path);
    Ok(())
}

/// An index into [`SearchTree::edges`], or `None` for the root.
type StateId = Option<usize>;

struct SearchTree<'a> {
    root: &'a World,
    /// Each state's parent, and the step from there.
    edges: Vec<(StateId, Step)>,
}

impl SearchTree<'_> {
    fn add(&mut self, parent: StateId, step: Step) -> StateId {
        self.edges.push((parent, step));
        Some(self.edges.len() - 1)
    }

    /// Prints the steps that lead to `state` and what each one changed, then panics.
    fn fail(&self, state: StateId, error: &str) -> ! {
        let path: Vec<usize> = std::iter::successors(state, |state| self.edges[*state].0).collect();
        let mut world = self.root.clone();
        print!("{world}");

        for step in path.into_iter().rev().map(|state| self.edges[state].1) {
            match step {
                Step::Deliver(from, to) | Step::Link(LinkFault::Lose, from, to) => {
                    println!("{step:?} {:?}", world.link(from, to).packets[0].1);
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
