//! A seeded run: inject faults, let the cluster converge, audit the locks, and check for leaks.

use crate::checker::{Property, Violation};
use crate::client::Client;
use crate::coverage::Coverage;
use crate::fault::Fault;
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::time::{MS, Micros, SECOND};
use crate::workload::LONG_PREFIX;
use crate::world::World;
use fairlock_state::Node;
use fairlock_state::cluster::{NodeId, ServingMode};
use fairlock_state::time::Time;
use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::{fmt, thread};

/// The time limit for each phase after the faults.
const PHASE_TIMEOUT: Micros = 90 * SECOND;

/// The outcome of one seed.
pub struct Run {
    /// The first violation, if any.
    pub result: Result<(), Violation>,
    /// A hash of all packets and their times.
    pub digest: u64,
    duration: Micros,
    coverage: Coverage,
}

/// Runs one seed. A panic counts as a violation.
pub fn run_seed(seed: u64) -> Run {
    let mut rng = Rng::with_seed(seed);
    let plan = Plan::random(&mut rng);
    tracing::info!("{plan:?}");
    let mut world = World::new(plan, rng.u64(..));
    let result = catch_unwind(AssertUnwindSafe(|| run(&mut world, rng))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let message = text
            .or(panic.downcast_ref().copied())
            .unwrap_or_default()
            .to_owned();
        Err(Violation {
            property: Property::NoPanics,
            at: world.now(),
            message,
        })
    });
    Run {
        digest: world.network().digest(),
        duration: world.now(),
        coverage: if result.is_ok() {
            world.coverage()
        } else {
            Coverage::default()
        },
        result,
    }
}

fn run(world: &mut World, rng: Rng) -> Result<(), Violation> {
    Nemesis::new(world, rng).run()?;
    eventually(world, Property::Convergence, |world| {
        for node in 0..world.plan().nodes {
            if world.node(node).is_none() {
                world.inject(Fault::Start(node));
            }
        }
        let settled = world.checker().is_settled();
        wrong_roles(world).or((!settled).then(|| "a node is still stopping".to_owned()))
    })?;
    let active = world.serving()[0];
    // The durability checker sees the replies.
    let audit: Vec<_> = (0..world.plan().long_keys)
        .map(|key| format!("I {LONG_PREFIX}{key}"))
        .collect();
    world.request(active, &audit.join("\n"))?;
    compare_replicas(world)?;

    world.finish_clients();
    eventually(world, Property::NoLeaks, |world| {
        world.clients().iter().find_map(Client::leftovers)
    })?;
    release_orphans(world, active)?;
    eventually(world, Property::NoLeaks, |world| {
        nodes(world).find_map(leftovers)
    })?;
    eventually(world, Property::Convergence, |world| wrong_roles(world))
}

/// Runs until `problem` returns `None`.
fn eventually(
    world: &mut World,
    property: Property,
    problem: impl Fn(&mut World) -> Option<String>,
) -> Result<(), Violation> {
    let deadline = world.now() + PHASE_TIMEOUT;
    while let Some(message) = problem(world) {
        if world.now() > deadline {
            return Err(Violation {
                property,
                at: world.now(),
                message,
            });
        }
        world.run_for(500 * MS)?;
    }
    Ok(())
}

fn nodes(world: &World) -> impl Iterator<Item = &Node> {
    (0..world.plan().nodes).filter_map(|node| world.node(node))
}

/// One node must serve, the first if preemption is on, and the others must be its synced standbys.
fn wrong_roles(world: &World) -> Option<String> {
    let active = match world.serving()[..] {
        [active] if active == 0 || !world.plan().config.cluster.timing.preempt => {
            NodeId(active as u8)
        }
        ref serving => return Some(format!("nodes {serving:?} are serving")),
    };
    nodes(world).enumerate().find_map(|(index, node)| {
        let (mode, status) = (node.cluster().mode(), node.status());
        let problem = status.not_ready.or(status.journal_error);
        let expected = [ServingMode::Serve, ServingMode::Redirect(active)].contains(&mode);
        (!expected || problem.is_some())
            .then(|| format!("node {index} is in {mode:?}: {problem:?}"))
    })
}

/// Nodes at the same log position must have the same grants and queue lengths.
fn compare_replicas(world: &World) -> Result<(), Violation> {
    let mut tables = BTreeMap::new();
    for node in nodes(world) {
        let table = node.engine().table();
        let grants: BTreeSet<_> = table
            .grants(Time(0))
            .map(|grant| {
                (
                    table.queue_length(grant.key.as_ref()),
                    grant.key,
                    grant.token,
                    grant.tag,
                    grant.lease,
                )
            })
            .collect();
        if let Some(other) = tables.insert(node.log().last(), grants.clone())
            && let Some(grant) = grants.symmetric_difference(&other).next()
        {
            let message = format!("replicas at the same position disagree on {grant:?}");
            return Err(Violation {
                property: Property::Convergence,
                at: world.now(),
                message,
            });
        }
    }
    Ok(())
}

/// Forces the release of long leases whose holder crashed or whose release was lost.
fn release_orphans(world: &mut World, active: usize) -> Result<(), Violation> {
    world.checker().release_all();
    let grants = nodes(world).flat_map(|node| node.engine().table().grants(Time(0)));
    let releases: BTreeSet<_> = grants
        .filter(|grant| grant.key.encoded().starts_with(LONG_PREFIX.as_bytes()))
        .map(|grant| format!("R {} {}", grant.key.encoded().escape_ascii(), grant.token))
        .collect();
    releases
        .iter()
        .try_for_each(|line| world.request(active, line).map(drop))
}

fn leftovers(node: &Node) -> Option<String> {
    let status = node.status();
    let (stats, open, deferred) = (status.stats, status.connections, status.deferred);
    let entries = stats.keys + stats.held + stats.waiting + stats.detached + stats.dedup_entries;
    (entries + stats.connections + open + deferred > 0).then(|| {
        format!(
            "{:?} has {open} connections, {deferred} deferred requests and {stats:?}",
            status.node
        )
    })
}

/// The outcome of many seeds. Displays as a summary with one line per failure.
#[derive(Default)]
pub struct Report {
    /// The violations, by seed.
    pub failures: BTreeMap<u64, Violation>,
    /// The coverage of the successful runs.
    pub coverage: Coverage,
    runs: u64,
    duration: Micros,
}

/// Runs seeds in order on all cores, and starts no more once `max_failures` have failed.
pub fn run_seeds(seeds: Range<u64>, max_failures: usize) -> Report {
    let (seeds, report) = (Mutex::new(seeds), Mutex::new(Report::default()));
    let next_seed = || seeds.lock().expect("not poisoned").next();
    let work = || {
        while let Some(seed) = next_seed() {
            let run = run_seed(seed);
            let mut report = report.lock().expect("not poisoned");
            report.runs += 1;
            report.duration += run.duration;
            report.coverage.merge(&run.coverage);
            report
                .failures
                .extend(run.result.err().map(|violation| (seed, violation)));
            if report.failures.len() >= max_failures {
                break;
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    report.into_inner().expect("not poisoned")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (seed, violation) in &self.failures {
            writeln!(f, "seed {seed}: {violation}")?;
        }
        if let Some(seed) = self.failures.keys().next() {
            writeln!(
                f,
                "replay: cargo run --profile simulation -p fairlock-simulation -- {seed}"
            )?;
        }
        let (runs, failed, seconds) = (self.runs, self.failures.len(), self.duration / SECOND);
        write!(
            f,
            "{runs} seeds, {failed} failed, {seconds} s of simulated time"
        )
    }
}

/// Parses `FIRST..END`.
pub fn parse_seeds(text: &str) -> Option<Range<u64>> {
    let (first, end) = text.split_once("..")?;
    Some(first.parse().ok()?..end.parse().ok()?)
}
