//! The load generator and the delaying proxy of `tests/bench/run`.
//!
//! The workloads are the source files of `fairlock bench`. This crate adds the other systems'
//! protocols, so that they stay out of the shipped binary.

#[path = "../../../server/src/bench/connection.rs"]
mod connection;
#[path = "../../../server/src/bench/host.rs"]
#[allow(dead_code)]
mod host;
#[path = "../../../server/src/bench/schedule.rs"]
mod schedule;
#[path = "../../../server/src/bench/stats.rs"]
#[allow(dead_code)]
mod stats;
#[path = "../../../server/src/bench/stream.rs"]
mod stream;
#[path = "../../../server/src/bench/task.rs"]
mod task;
#[path = "../../../server/src/bench/workload.rs"]
#[allow(dead_code)]
mod workload;

mod delay;
mod etcd;
mod exit;
mod grpc;
mod redis;

use clap::{Args, Parser, ValueEnum};
use connection::{BenchConnection, LockConnection};
use etcd::Etcd;
use exit::Failure;
use fairlock::__internal::net::Address;
use host::Process;
use redis::Redis;
use serde_json::json;
use stats::Measurements;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};
use stream::BenchTarget;
use task::{LoadTask, WorkloadState};
use tokio::task::{JoinSet, LocalSet};
use workload::{Kind, Workload, WorkloadName};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WARM_UP: Duration = Duration::from_millis(200);
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Parser)]
enum Command {
    /// Run one workload. Prints `start` and `stop` around the measurement, and then JSON
    Run(Options),
    /// Forward connections to a server, and delay their requests
    Delay {
        address: String,
        server: String,
        micros: u64,
    },
}

#[derive(Args)]
struct Options {
    protocol: Protocol,
    address: String,
    workload: WorkloadName,
    #[arg(long)]
    connections: Option<u32>,
    #[arg(long)]
    count: Option<u32>,
    #[arg(long)]
    depth: Option<u32>,
    #[arg(long)]
    rate: Option<u32>,
    /// Duration of a timed workload, after the warm-up
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Stop after this many pairs instead, without a warm-up
    #[arg(long)]
    pairs: Option<u64>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Protocol {
    Fairlock,
    Redis,
    Etcd,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Run(options) => LocalSet::new().run_until(run(&options)).await,
        Command::Delay {
            address,
            server,
            micros,
        } => delay::serve(&address, &server, Duration::from_micros(micros)).map_err(Failure::other),
    };
    let Err(failure) = result else {
        return ExitCode::SUCCESS;
    };
    eprintln!("fairlock-load: {}", failure.message);
    failure.code.into()
}

async fn run(options: &Options) -> Result<(), Failure> {
    let builder = fairlock::Client::builder().servers(options.address.as_str());
    let (dialer, secret) = builder.into_dialer_and_secret().map_err(Failure::other)?;
    let target = BenchTarget {
        address: Address::parse(&options.address).map_err(Failure::other)?,
        secret,
        dialer,
    };

    let defaults = Workload::from(options.workload);
    let workload = Workload {
        connections: options.connections.unwrap_or(defaults.connections),
        count: options.count.unwrap_or(defaults.count),
        depth: options.depth.unwrap_or(defaults.depth),
        rate: options.rate,
        ..defaults
    };

    // Created before connecting, so that the memory per waiter includes its connection.
    let server = Process::listening_on(&options.address);
    let shared = Rc::new(WorkloadState::new(workload, server));
    let target = &target;
    let contended = workload.kind == Kind::HotKey;
    let tasks = match options.protocol {
        Protocol::Fairlock => spawn(workload, &shared, || BenchConnection::open(target)).await,
        Protocol::Redis => spawn(workload, &shared, || Redis::open(target)).await,
        Protocol::Etcd => spawn(workload, &shared, || Etcd::open(target, contended)).await,
    }?;

    shared.last_reply.set(Instant::now());
    Load { shared, tasks }.measure(&workload, options).await
}

type Tasks = JoinSet<Result<(), Failure>>;

/// Opens all the connections, and then starts a task on each.
async fn spawn<C: LockConnection + 'static>(
    workload: Workload,
    shared: &Rc<WorkloadState>,
    open: impl AsyncFn() -> Result<C, Failure>,
) -> Result<Tasks, Failure> {
    let mut connections = Vec::new();
    for _ in 0..workload.connections {
        connections.push(open().await?);
    }

    let mut tasks = Tasks::new();
    for (index, connection) in connections.into_iter().enumerate() {
        let mut task = LoadTask {
            index,
            connection,
            shared: shared.clone(),
        };
        if workload.kind == Kind::Held {
            // The keys stay held, so that later workloads can run against a full table.
            tasks.spawn_local(async move { task.hold().await.map(drop) });
        } else {
            tasks.spawn_local(task.run());
        }
    }
    Ok(tasks)
}

/// A running workload.
struct Load {
    shared: Rc<WorkloadState>,
    tasks: Tasks,
}

impl Load {
    async fn measure(&mut self, workload: &Workload, options: &Options) -> Result<(), Failure> {
        let duration = Duration::from_secs_f64(options.seconds);
        if workload.is_timed() && options.pairs.is_none() {
            self.run_for(duration.min(WARM_UP)).await?;
            self.shared.stats.replace(Measurements::new());
        }

        println!("start");
        let start = Instant::now();
        if let Some(pairs) = options.pairs {
            self.run_until(|shared| shared.stats.borrow().pairs >= pairs)
                .await?;
        } else if workload.is_timed() {
            self.run_for(duration).await?;
        } else {
            self.run_until(|shared| !shared.is_running()).await?;
        }
        self.shared.stop();
        let seconds = start.elapsed().as_secs_f64();
        println!("stop");

        // The last requests face less competition, so they would flatter the percentiles.
        let latency = self.shared.stats.borrow().latency.clone();
        self.run_until(|_| false).await?;
        self.shared.refusal.take().map_or(Ok(()), Err)?;

        let stats = self.shared.stats.borrow();
        let micros = |quantile| latency.value_at_quantile(quantile) as f64 / 1000.0;
        let result = json!({
            "pairs": stats.pairs,
            "rate": stats.pairs as f64 / seconds,
            "p50": micros(0.5),
            "p99": micros(0.99),
            "p999": micros(0.999),
            "bytes": stats.bytes_per_entry,
            "early": stats.early_expiries,
        });
        println!("{result}");
        Ok(())
    }

    /// Runs for `duration`, and then until at least one pair has completed.
    async fn run_for(&mut self, duration: Duration) -> Result<(), Failure> {
        let end = Instant::now() + duration;
        self.run_until(|shared| Instant::now() >= end && shared.stats.borrow().pairs > 0)
            .await
    }

    /// Returns early once all tasks have finished.
    async fn run_until(&mut self, done: impl Fn(&WorkloadState) -> bool) -> Result<(), Failure> {
        while !done(&self.shared) {
            match tokio::time::timeout(POLL_INTERVAL, self.tasks.join_next()).await {
                Ok(Some(result)) => result.expect("benchmark task panicked")?,
                Ok(None) => break,
                Err(_) if self.shared.last_reply.get().elapsed() > STALL_TIMEOUT => {
                    return Err(Failure::other(format!("no reply for {STALL_TIMEOUT:?}")));
                }
                Err(_) => {}
            }
        }
        Ok(())
    }
}
