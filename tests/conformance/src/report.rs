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
    if let Some(failure) = run.outcome.as_ref().and_then(|one| one.failure.as_ref()) {
        println!(
            "rerunning {} in {} after a delay: {}",
            run.scenario.name, run.language, failure.reason
        );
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
    let mut passed = 0;
    let mut failed = 0;
    for scenario in scenarios {
        // The first language that passed, and its trace, which all others must match.
        let mut reference: Option<(&str, &[String])> = None;
        for run in runs
            .iter()
            .filter(|run| std::ptr::eq(run.scenario, scenario))
        {
            let Some(outcome) = &run.outcome else {
                continue;
            };
            match &outcome.failure {
                Some(failure) => {
                    failed += 1;
                    print_failure(scenario, run.language, outcome, failure);
                }
                None if reference.is_some_and(|(_, trace)| trace != outcome.trace) => {
                    failed += 1;
                    let (other, trace) = reference.unwrap_or_default();
                    println!("\n✗ {}: {other} and {} differ", scenario.name, run.language);
                    print_diff(trace, &outcome.trace);
                }
                None => {
                    passed += 1;
                    reference = reference.or(Some((run.language, &outcome.trace)));
                    if verbose {
                        println!(
                            "\n✓ {} ({}) in {}",
                            scenario.name, scenario.covers, run.language
                        );
                        print_log(outcome);
                    }
                }
            }
        }
    }

    println!();
    for language in languages {
        let language_runs = runs.iter().filter(|run| run.language == *language);
        let passing = language_runs.clone().filter(|run| has_passed(run)).count();
        println!("{language:<16} {passing} of {}", language_runs.count());
    }

    println!(
        "{} scenarios, {} languages, {:.1} s",
        scenarios.len(),
        languages.len(),
        elapsed.as_secs_f64()
    );
    println!(
        "reruns: {}",
        runs.iter().map(|run| run.reruns).sum::<usize>()
    );
    println!("conformance: {passed} passed, {failed} failed");

    failed == 0 && passed > 0
}

fn has_passed(run: &Run<'_>) -> bool {
    run.outcome
        .as_ref()
        .is_some_and(|outcome| outcome.failure.is_none())
}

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
            let nothing = "(nothing)".to_owned();
            println!("  - {}", left.unwrap_or(&nothing));
            println!("  + {}", right.unwrap_or(&nothing));
        }
    }
}
