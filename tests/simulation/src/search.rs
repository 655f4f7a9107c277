//! Runs many seeds and summarizes them.

use crate::checker::Violation;
use crate::coverage::{Case, Coverage};
use crate::plan::{ClusterMode, Faults};
use crate::run::run_seed;
use crate::time::{Micros, SECOND};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::{ControlFlow, Range};
use std::sync::Mutex;
use std::{fmt, thread};

/// The outcome of many seeds. Displays as one line of totals.
#[derive(Default)]
pub struct Report {
    /// The number of finished seeds.
    pub runs: u64,
    /// The violations, by seed.
    pub failures: BTreeMap<u64, Violation>,
    /// A hash of all packets and their times, by seed.
    pub digests: BTreeMap<u64, u64>,
    /// The coverage of the successful runs.
    pub coverage: Coverage,
    duration: Micros,
}

/// Runs seeds in order on `threads` threads (default: one per core).
///
/// `progress` receives each finished seed and the totals so far, and can end the search.
pub fn run_seeds(
    mode: ClusterMode,
    faults: Faults,
    seeds: Range<u64>,
    threads: Option<NonZeroUsize>,
    progress: impl Fn(u64, &Report) -> ControlFlow<()> + Sync,
) -> Report {
    let seeds = Mutex::new(seeds);
    let report = Mutex::new(Report::default());
    let next_seed = || seeds.lock().expect("not poisoned").next();

    let work = || {
        while let Some(seed) = next_seed() {
            let run = run_seed(mode, faults, seed);

            let mut report = report.lock().expect("not poisoned");
            report.runs += 1;
            report.duration += run.duration;
            report.digests.insert(seed, run.digest);
            report.coverage.merge(&run.coverage);
            if let Err(violation) = run.result {
                report.failures.insert(seed, violation);
            }

            if progress(seed, &report).is_break() {
                // The other threads finish their current seeds, and then find no more.
                *seeds.lock().expect("not poisoned") = 0..0;
            }
        }
    };

    let threads = threads.or(thread::available_parallelism().ok());
    thread::scope(|scope| {
        for _ in 0..threads.map_or(1, usize::from) {
            scope.spawn(work);
        }
    });

    report.into_inner().expect("not poisoned")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |case| self.coverage.count(case);
        for (total, name) in [
            (self.runs, "seeds"),
            (self.duration / SECOND, "simulated seconds"),
            (count(Case::Grant), "grants"),
            (count(Case::Fault), "faults"),
            (count(Case::Merge), "merges"),
            (count(Case::FencedWrite), "fenced writes"),
            (count(Case::ExcusedOverlap), "allowed overlaps"),
            (count(Case::ExcusedDuplicate), "allowed duplicate tokens"),
        ] {
            write!(f, "{total} {name}, ")?;
        }
        write!(f, "{} violations", self.failures.len())?;

        let mut kinds = BTreeMap::new();
        for violation in self.failures.values() {
            *kinds.entry(violation.property).or_insert(0) += 1;
        }
        for (kind, count) in kinds {
            write!(f, "; {kind:?}: {count}")?;
        }
        Ok(())
    }
}
