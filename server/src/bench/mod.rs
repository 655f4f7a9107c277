//! `fairlock bench`: measures a server's throughput, latency and memory use.
//!
//! The load generator uses the wire protocol directly, so results exclude the client library's
//! overhead. Its keys start with `bench:` and are released afterwards.
//!
//! `tests/bench` compiles every module except `report` into a generator that also drives Redis and
//! etcd, so those modules may use only `crate::exit` from the rest of this crate.

mod connection;
mod host;
mod report;
mod schedule;
mod stats;
mod stream;
mod task;
mod workload;

use crate::arguments::BenchArgs;
use crate::exit::{self, Failure};
use crate::sys::signal::{SIGHUP, SIGINT, SIGTERM, Signals, is_ignored};
use clap::ValueEnum;
use connection::{BenchConnection, LockConnection, unexpected_reply};
use fairlock::__internal::net::Address;
use fairlock::__internal::server::raise_open_file_limit;
use host::{NoiseMonitor, Process};
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use stats::Measurements;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use stream::BenchTarget;
use task::{LoadTask, WorkloadState};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use workload::Workload;
pub(crate) use workload::WorkloadName;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A workload fails if no connection receives a reply for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn bench(arguments: &BenchArgs) -> Result<u8, Failure> {
    // If the limit is still too low, connecting reports the error.
    raise_open_file_limit(u64::MAX);
    LocalSet::new().block_on(&crate::runtime()?, run_workloads(arguments))
}

async fn run_workloads(arguments: &BenchArgs) -> Result<u8, Failure> {
    let address = arguments.connection.addresses()?.into_iter().next();
    let address = address.ok_or_else(|| Failure::usage("no server address given"))?;
    let (dialer, secret) = arguments.connection.builder()?.into_dialer_and_secret()?;
    let target = BenchTarget {
        address: Address::parse(&address)?,
        secret,
        dialer,
    };

    let mut signals = vec![SIGINT, SIGTERM];
    // Also stop on SIGHUP, so that closing the terminal does not leave the keys held. If the signal
    // is ignored, as under `nohup`, leave it ignored.
    if !is_ignored(SIGHUP) {
        signals.push(SIGHUP);
    }
    let mut runner = Runner {
        server: Process::listening_on(target.address.as_str()),
        target,
        duration: arguments.seconds,
        signals: Signals::new(&signals)?,
        interrupted_by: None,
    };

    // After a failure or a signal, the results so far are still printed.
    let workloads = selected_workloads(arguments);
    let mut results = Vec::new();
    let mut failure = None;
    for workload in &workloads {
        match runner.run(*workload).await {
            Ok(measurements) => results.push((workload, measurements)),
            Err(error) if results.is_empty() => return Err(error),
            Err(error) => failure = Some(error),
        }
        if failure.is_some() || runner.interrupted_by.is_some() {
            break;
        }
    }

    let mut out = io::stdout().lock();
    let written = if arguments.json {
        report::json(&mut out, runner.target.address.as_str(), &results)
    } else {
        report::table(&mut out, &results)
    };
    exit::ignore_broken_pipe(written)?;

    match failure {
        Some(failure) => Err(failure),
        None => Ok(runner.interrupted_by.map_or(exit::OK, exit::signal_code)),
    }
}

/// Runs workloads against one server, one at a time.
struct Runner {
    target: BenchTarget,
    /// The server's process, if it runs on this host.
    server: Option<Process>,
    /// How long each timed workload runs.
    duration: Duration,
    signals: Signals,
    interrupted_by: Option<i32>,
}

impl Runner {
    /// Runs `workload` with one task per connection, and returns its measurements.
    async fn run(&mut self, workload: Workload) -> Result<Measurements, Failure> {
        let connections = open_connections(&self.target, workload.connections).await?;
        let progress = progress_bar(&workload, self.duration);
        let noise = NoiseMonitor::new(self.server);

        let shared = Rc::new(WorkloadState::new(workload, self.server));
        let mut tasks = JoinSet::new();
        for (index, connection) in connections.into_iter().enumerate() {
            let task = LoadTask {
                index,
                connection,
                shared: shared.clone(),
            };
            tasks.spawn_local(task.run());
        }

        self.supervise(&mut tasks, &shared, &progress).await?;

        shared.stop();
        let mut stats = shared.stats.replace(Measurements::new());
        stats.noise = noise.finish();
        stats.interrupted = self.interrupted_by.is_some();
        match shared.refusal.take() {
            Some(refusal) => Err(refusal),
            None => Ok(stats),
        }
    }

    /// Waits until all `tasks` have finished, and stops the workload on a signal or when its time
    /// is up. Fails as soon as a task fails or the server stalls.
    async fn supervise(
        &mut self,
        tasks: &mut JoinSet<Result<(), Failure>>,
        shared: &WorkloadState,
        progress: &ProgressBar,
    ) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            tokio::select! {
                result = tasks.join_next() => match result {
                    Some(result) => result.expect("benchmark task panicked")?,
                    None => return Ok(()),
                },
                signal = self.signals.next() => {
                    shared.stop();
                    self.interrupted_by = Some(signal);
                }
                () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
            }

            if shared.last_reply.get().elapsed() > STALL_TIMEOUT {
                let message = format!("no reply from the server for {STALL_TIMEOUT:?}");
                return Err(Failure::new(exit::UNREACHABLE, message));
            }

            let elapsed = start.elapsed();
            update_progress(progress, shared, elapsed);

            // Run beyond the duration if necessary to measure at least one pair.
            let has_pairs = shared.stats.borrow().pairs > 0;
            if shared.workload.is_timed() && elapsed >= self.duration && has_pairs {
                shared.stop();
            }
        }
    }
}

/// Opens `count` connections, one after another.
///
/// Over a network, that can take longer than the server's idle timeout. So each open connection
/// waits in a task that calls `recv`, which sends keepalive pings, until all are open.
async fn open_connections(
    target: &BenchTarget,
    count: u32,
) -> Result<Vec<BenchConnection>, Failure> {
    let all_open = watch::Sender::new(());
    let mut idle = JoinSet::new();
    for _ in 0..count {
        let mut connection = BenchConnection::open(target).await?;
        let mut all_open = all_open.subscribe();
        idle.spawn_local(async move {
            tokio::select! {
                _ = all_open.changed() => Ok(connection),
                reply = connection.recv() => reply.and(Err(unexpected_reply())),
            }
        });
    }

    all_open.send_replace(());
    idle.join_all().await.into_iter().collect()
}

/// Returns the workloads that the arguments select, with their overrides applied.
fn selected_workloads(arguments: &BenchArgs) -> Vec<Workload> {
    let configure = |name: &WorkloadName| {
        let defaults = Workload::from(*name);
        Workload {
            connections: arguments.connections.unwrap_or(defaults.connections),
            depth: arguments.depth.unwrap_or(defaults.depth),
            count: arguments.count.unwrap_or(defaults.count),
            key_bytes: arguments.key_bytes,
            ..defaults
        }
    };

    match &arguments.workload[..] {
        [] if arguments.rate.is_some() => vec![Workload {
            name: "fixed-rate",
            rate: arguments.rate,
            ..configure(&WorkloadName::Connections)
        }],
        [] if arguments.connections.is_some() || arguments.depth.is_some() => vec![Workload {
            name: "custom",
            ..configure(&WorkloadName::Single)
        }],
        [] => WorkloadName::value_variants()
            .iter()
            .map(configure)
            .collect(),
        names => names.iter().map(configure).collect(),
    }
}

/// The bar is drawn only if stderr is a terminal, and is cleared on drop.
fn progress_bar(workload: &Workload, duration: Duration) -> ProgressBar {
    let length = if workload.is_timed() {
        duration.as_millis() as u64
    } else {
        workload.count.into()
    };
    let style = ProgressStyle::with_template("{prefix:18} {wide_bar} {msg:>12} /s")
        .expect("valid template");
    ProgressBar::new(length)
        .with_style(style)
        .with_prefix(workload.name)
}

fn update_progress(progress: &ProgressBar, shared: &WorkloadState, elapsed: Duration) {
    let pairs = shared.stats.borrow().pairs;
    let rate = HumanCount((pairs as f64 / elapsed.as_secs_f64()) as u64);
    progress.set_message(rate.to_string());

    if !shared.workload.is_timed() {
        progress.set_position(pairs);
    } else if shared.is_running() {
        progress.set_position(elapsed.as_millis() as u64);
    }
}
