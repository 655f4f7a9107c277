//! Prints failures and the summary.

use crate::Run;
use crate::executor::{Failure, Outcome};
use crate::scenario::Scenario;
use std::time::Duration;

/// Prints each scenario and the sections it covers.
pub(crate) fn list(scenarios: &[Scenario]) {
    for scenario in scenarios {
        println!("{:<40} {}", scenario.name, scenario.covers);
    }
    println!("{} scenarios", scenarios.len());
}

/// Prints the failure that a rerun is about to replace.
pub(crate) fn rerun(run: &Run<'_>) {
    if let Some(failure) = run.failure() {
        println!(
            "rerunning {} in {}: {}",
            run.scenario.name, run.language, failure.reason
        );
    }
}

/// How a finished run is counted.
enum Verdict<'a> {
    Passed,
    Failed(&'a Failure),
    /// Every step passed, but the trace differs from that of another language.
    Differs(Reference<'a>),
}

/// The first run of a scenario that passed, whose trace the other languages must match.
#[derive(Clone, Copy)]
struct Reference<'a> {
    language: &'a str,
    trace: &'a [String],
}

struct JudgedRun<'a> {
    language: &'a str,
    outcome: &'a Outcome,
    verdict: Verdict<'a>,
}

impl JudgedRun<'_> {
    fn has_passed(&self) -> bool {
        matches!(self.verdict, Verdict::Passed)
    }
}

/// Prints the results. Returns true if at least one run passed and none failed.
pub(crate) fn all(
    scenarios: &[Scenario],
    languages: &[&str],
    runs: &[Run<'_>],
    verbose: bool,
    elapsed: Duration,
) -> bool {
    let mut judged = Vec::new();
    for scenario in scenarios {
        for run in judge(scenario, runs) {
            print_run(scenario, &run, verbose);
            judged.push(run);
        }
    }

    println!();
    for language in languages {
        let language_runs = judged.iter().filter(|run| run.language == *language);
        let passed = language_runs.clone().filter(|run| run.has_passed()).count();
        println!("{language:<16} {passed} of {}", language_runs.count());
    }

    let reruns: usize = runs.iter().map(|run| run.reruns).sum();
    let passed = judged.iter().filter(|run| run.has_passed()).count();
    let failed = judged.len() - passed;
    println!(
        "{} scenarios, {} languages, {:.1} s",
        scenarios.len(),
        languages.len(),
        elapsed.as_secs_f64()
    );
    println!("reruns: {reruns}");
    println!("conformance: {passed} passed, {failed} failed");

    failed == 0 && passed > 0
}

/// Returns the runs of `scenario` with their verdicts.
fn judge<'a>(scenario: &Scenario, runs: &'a [Run<'_>]) -> Vec<JudgedRun<'a>> {
    let mut judged = Vec::new();
    let mut reference: Option<Reference<'a>> = None;
    for run in runs.iter().filter(|run| run.scenario.name == scenario.name) {
        let language = run.language;
        let outcome = run.outcome.as_ref().expect("every run was executed");
        let verdict = match (&outcome.failure, reference) {
            (Some(failure), _) => Verdict::Failed(failure),
            (None, Some(other)) if other.trace != outcome.trace => Verdict::Differs(other),
            (None, _) => Verdict::Passed,
        };

        if reference.is_none() && outcome.failure.is_none() {
            let trace = &outcome.trace;
            reference = Some(Reference { language, trace });
        }
        judged.push(JudgedRun {
            language,
            outcome,
            verdict,
        });
    }
    judged
}

/// Prints a run that did not pass. If `verbose` is set, also prints one that did.
fn print_run(scenario: &Scenario, run: &JudgedRun<'_>, verbose: bool) {
    let name = &scenario.name;
    let language = run.language;
    match run.verdict {
        Verdict::Failed(failure) => print_failure(scenario, language, run.outcome, failure),
        Verdict::Differs(other) => {
            println!("\n✗ {name}: {} and {language} differ", other.language);
            print_diff(other.trace, &run.outcome.trace);
        }
        Verdict::Passed if verbose => {
            println!("\n✓ {name} ({}) in {language}", scenario.covers);
            print_log(run.outcome);
        }
        Verdict::Passed => {}
    }
}

/// Prints the scenario with its failed step marked, and then the log.
fn print_failure(scenario: &Scenario, language: &str, outcome: &Outcome, failure: &Failure) {
    println!("\n✗ {} ({}) in {language}", scenario.name, scenario.covers);

    for (index, step) in scenario.steps.iter().enumerate() {
        let marker = match index.cmp(&failure.step) {
            std::cmp::Ordering::Less => "  ",
            std::cmp::Ordering::Equal => "✗ ",
            std::cmp::Ordering::Greater => "· ",
        };
        println!("  {marker}{:>4}  {}", step.line, step.text);
        if index == failure.step {
            println!("          └─ {}", failure.reason);
        }
    }
    if failure.step >= scenario.steps.len() {
        println!("  ✗       (after the last step) {}", failure.reason);
    }

    println!("  log (times in seconds):");
    print_log(outcome);
}

fn print_log(outcome: &Outcome) {
    for line in &outcome.log {
        println!("    {line}");
    }
}

fn print_diff(one: &[String], other: &[String]) {
    for index in 0..one.len().max(other.len()) {
        let left = one.get(index);
        let right = other.get(index);
        if left != right {
            println!("  - {}", left.map_or("(nothing)", String::as_str));
            println!("  + {}", right.map_or("(nothing)", String::as_str));
        }
    }
}
