//! Runs the same scenarios against the client of every language. See `README.md`.

mod driver;
mod executor;
mod load;
mod pattern;
mod report;
mod scenario;
mod server;
mod stream;

use clap::Parser;
use driver::DriverProcess;
use executor::{Failure, Outcome, execute};
use load::LoadMonitor;
use scenario::Scenario;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// Every language that has a driver.
const LANGUAGES: [&str; 8] = [
    "rust",
    "go",
    "java",
    "java-async",
    "python",
    "python-asyncio",
    "node",
    "c",
];

/// Maximum number of serial reruns after an inconclusive failure.
const MAX_RERUNS: usize = 2;

/// Runs the conformance scenarios.
#[derive(Parser)]
struct Arguments {
    /// Command that starts a language's driver, with one argument on each line. Required for
    /// every selected language.
    #[arg(long = "driver", value_name = "LANGUAGE=COMMAND")]
    drivers: Vec<String>,
    /// Skip this language.
    #[arg(long, value_name = "LANGUAGE", value_parser = LANGUAGES)]
    without: Vec<String>,
    /// Run only this language.
    #[arg(long, value_name = "LANGUAGE", value_parser = LANGUAGES)]
    only: Vec<String>,
    /// Run only scenarios whose name or `covers` line contains this text.
    #[arg(long, default_value = "")]
    scenario: String,
    /// Directory of scenario files.
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios"))]
    directory: PathBuf,
    /// Number of scenarios to run concurrently.
    #[arg(long, default_value_t = 24)]
    jobs: usize,
    /// Start a separate driver process for each scenario.
    #[arg(long)]
    isolated: bool,
    /// Tolerance for late events, in milliseconds.
    #[arg(long, default_value_t = 200)]
    slack_ms: u64,
    /// Also print the logs of passing scenarios.
    #[arg(long, short)]
    verbose: bool,
    /// List the scenarios without running them.
    #[arg(long)]
    list: bool,
}

/// One scenario in one language.
struct Run<'a> {
    scenario: &'a Scenario,
    language: &'a str,
    /// The result of the latest attempt, or `None` before the first.
    outcome: Option<Outcome>,
    /// Whether the run failed, and a measured delay could explain that.
    inconclusive: bool,
    reruns: usize,
}

impl Run<'_> {
    fn execute(&mut self, pool: &DriverPool) {
        let start = Instant::now();
        let outcome = pool.execute(self.scenario, self.language);

        let runner_starved = pool.load.stalled_since(start);
        // A lagging step is the only sign that the driver was starved and this process was not.
        let driver_starved = outcome.lagged && load::cpu_pressure_is_high();
        self.inconclusive = outcome.is_inconclusive(runner_starved || driver_starved);
        self.outcome = Some(outcome);
    }

    /// Returns the failure of the latest attempt.
    fn failure(&self) -> Option<&Failure> {
        self.outcome.as_ref()?.failure.as_ref()
    }
}

/// Exits with 1 if the scenarios did not pass, and with 2 if they could not be run.
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("conformance: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns whether the scenarios passed.
fn run(arguments: &Arguments) -> Result<bool, String> {
    let mut scenarios = read_scenarios(&arguments.directory)?;
    scenarios.retain(|scenario| {
        scenario.name.contains(&arguments.scenario) || scenario.covers.contains(&arguments.scenario)
    });

    if arguments.list {
        report::list(&scenarios);
        return Ok(true);
    }

    let languages: Vec<&str> = LANGUAGES
        .into_iter()
        .filter(|name| arguments.only.is_empty() || arguments.only.iter().any(|only| only == name))
        .filter(|name| !arguments.without.iter().any(|without| without == name))
        .collect();
    let pool = DriverPool::new(arguments, &languages)?;

    let start = Instant::now();
    let mut runs = plan_runs(&scenarios, &languages);

    run_all(&mut runs, &pool, arguments.jobs);
    rerun_inconclusive(&mut runs, &pool);

    Ok(report::all(
        &scenarios,
        &languages,
        &runs,
        arguments.verbose,
        start.elapsed(),
    ))
}

/// Returns a run for each scenario in each language that it does not skip, slowest first.
fn plan_runs<'a>(scenarios: &'a [Scenario], languages: &[&'a str]) -> Vec<Run<'a>> {
    let mut runs = Vec::new();
    for scenario in scenarios {
        for &language in languages {
            if !scenario.skip.iter().any(|name| name == language) {
                runs.push(Run {
                    scenario,
                    language,
                    outcome: None,
                    inconclusive: false,
                    reruns: 0,
                });
            }
        }
    }

    runs.sort_by_key(|run| std::cmp::Reverse(run.scenario.estimated_duration));
    runs
}

/// Reruns inconclusive failures one at a time. Once a scenario has failed for good, it is not rerun
/// in the remaining languages.
fn rerun_inconclusive(runs: &mut [Run<'_>], pool: &DriverPool) {
    let mut confirmed_failures: Vec<&str> = Vec::new();
    for run in runs {
        let name = run.scenario.name.as_str();
        if confirmed_failures.contains(&name) {
            continue;
        }

        while run.inconclusive && run.reruns < MAX_RERUNS {
            report::rerun(run);
            run.reruns += 1;
            run.execute(pool);
        }

        if run.failure().is_some() {
            confirmed_failures.push(name);
        }
    }
}

/// Parses the `.scenario` files of a directory, in the order of their names.
fn read_scenarios(directory: &Path) -> Result<Vec<Scenario>, String> {
    let with_context = |error: std::io::Error| format!("{}: {error}", directory.display());
    let mut files: Vec<PathBuf> = std::fs::read_dir(directory)
        .map_err(with_context)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()
        .map_err(with_context)?;
    files.retain(|file| {
        file.extension()
            .is_some_and(|extension| extension == "scenario")
    });
    files.sort();

    let mut scenarios = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).map_err(with_context)?;
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        scenarios.extend(scenario::parse(&name, &text)?);
    }

    let mut names: Vec<&str> = scenarios
        .iter()
        .map(|scenario| scenario.name.as_str())
        .collect();
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("duplicate scenario name: {}", pair[0])),
        None => Ok(scenarios),
    }
}

/// One driver per language, started on demand and restarted if it exits.
struct DriverPool {
    commands: HashMap<String, Vec<String>>,
    running: Mutex<HashMap<String, Arc<DriverProcess>>>,
    next_run_id: AtomicU64,
    isolated: bool,
    slack: Duration,
    load: &'static LoadMonitor,
}

impl DriverPool {
    fn new(arguments: &Arguments, languages: &[&str]) -> Result<DriverPool, String> {
        let mut commands = HashMap::new();
        for driver in &arguments.drivers {
            let (language, command) = driver
                .split_once('=')
                .ok_or_else(|| format!("invalid --driver {driver}: expected LANGUAGE=COMMAND"))?;
            let words = command.lines().map(str::to_owned).collect();
            commands.insert(language.to_owned(), words);
        }

        if let Some(missing) = languages.iter().find(|name| !commands.contains_key(**name)) {
            return Err(format!(
                "no driver for {missing}: build its binding, or skip it with --without {missing}"
            ));
        }

        Ok(DriverPool {
            commands,
            running: Mutex::default(),
            next_run_id: AtomicU64::new(1),
            isolated: arguments.isolated,
            slack: Duration::from_millis(arguments.slack_ms),
            load: LoadMonitor::watch(),
        })
    }

    /// Runs a scenario once. A driver that cannot be started fails the first step.
    fn execute(&self, scenario: &Scenario, language: &str) -> Outcome {
        let run_id = self.next_run_id.fetch_add(1, Ordering::Relaxed);
        match self.driver(scenario, language) {
            Ok(driver) => execute(scenario, &*driver, run_id, self.slack),
            Err(reason) => Outcome {
                failure: Some(Failure {
                    step: 0,
                    reason,
                    late: false,
                    disturbed: false,
                }),
                driver_exited: true,
                ..Outcome::default()
            },
        }
    }

    /// Returns the language's shared driver, or a new one if the scenario needs its own process.
    fn driver(&self, scenario: &Scenario, language: &str) -> Result<Arc<DriverProcess>, String> {
        let command = &self.commands[language];
        // Blocking Python calls are cancelled by SIGINT, which interrupts only the main thread.
        let is_interrupted = language == "python" && scenario.interrupts();
        if self.isolated || is_interrupted || scenario.needs_own_process() {
            return DriverProcess::start(command).map(Arc::new);
        }

        let mut running = self.running.lock().expect("mutex poisoned");
        if let Some(driver) = running.get(language)
            && driver.is_alive()
        {
            return Ok(driver.clone());
        }

        let driver = Arc::new(DriverProcess::start(command)?);
        running.insert(language.to_owned(), driver.clone());
        Ok(driver)
    }
}

/// Executes the runs in order, on `jobs` threads.
fn run_all(runs: &mut [Run<'_>], pool: &DriverPool, jobs: usize) {
    let queue = Mutex::new(runs.iter_mut());
    // The mutex is unlocked before the run starts.
    let next_run = || queue.lock().expect("mutex poisoned").next();

    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(run) = next_run() {
                    run.execute(pool);
                }
            });
        }
    });
}
