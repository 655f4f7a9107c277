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
mod reads;
mod redis;

use clap::{Args, Parser, ValueEnum};
use connection::{BenchConnection, LockConnection};
use etcd::Etcd;
use exit::Failure;
use fairlock::__internal::net::Address;
use host::Process;
use reads::{EtcdReader, FairlockReader, Query};
use redis::Redis;
use serde_json::{Value, json};
use stats::Measurements;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};
use stream::BenchTarget;
use task::{LoadTask, WorkloadState};
use tokio::task::{JoinSet, LocalSet};
use workload::{Kind, Workload, WorkloadName};

/// How often to check whether a phase is over.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a timed workload runs before it is measured, unless the measurement is shorter.
const WARM_UP: Duration = Duration::from_millis(200);
/// Fails a run whose server hangs. It is far longer than any workload waits for a reply.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Parser)]
enum Command {
    /// Run one workload. Prints `start` and `stop` around the measurement, and then JSON
    Run(Options),
    /// Forward connections to a server, and delay their requests
    Delay {
        address: String,
        /// The address that reports the number of round trips
        counter: String,
        server: String,
        micros: u64,
    },
}

#[derive(Args)]
struct Options {
    protocol: Protocol,
    address: String,
    workload: WorkloadName,
    /// Number of connections, instead of the workload's default
    #[arg(long)]
    connections: Option<u32>,
    /// Number of keys or waiters in a fixed-size workload
    #[arg(long)]
    count: Option<u32>,
    /// Requests in flight per connection
    #[arg(long)]
    depth: Option<u32>,
    /// Pairs per second, instead of as many as possible
    #[arg(long)]
    rate: Option<u32>,
    /// Duration of a timed workload, after the warm-up
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Stop after this many pairs instead, without a warm-up
    #[arg(long)]
    pairs: Option<u64>,
}

impl Options {
    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum Protocol {
    Fairlock,
    Redis,
    /// Redis, with `WAIT` for one replica before a grant counts
    RedisWait,
    Etcd,
    /// Only inspect the key `busy`. With this and the following protocols, a pair is two reads
    Inspect,
    /// Only ask for the leader of `busy`
    Leader,
    /// Only try to acquire `busy`, which must be held
    Refused,
    /// Only read one key of etcd
    EtcdGet,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Run(options) => LocalSet::new().run_until(run(&options)).await,
        Command::Delay {
            address,
            counter,
            server,
            micros,
        } => {
            let delay = Duration::from_micros(micros);
            delay::serve(&address, &counter, &server, delay).map_err(Failure::other)
        }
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
    let reader = |query| move || FairlockReader::open(target, query);
    let tasks = match options.protocol {
        Protocol::Fairlock => spawn(workload, &shared, || BenchConnection::open(target)).await,
        Protocol::Redis => spawn(workload, &shared, || Redis::open(target, false)).await,
        Protocol::RedisWait => spawn(workload, &shared, || Redis::open(target, true)).await,
        Protocol::Etcd => spawn(workload, &shared, || Etcd::open(target, contended)).await,
        Protocol::Inspect => spawn(workload, &shared, reader(Query::Inspect)).await,
        Protocol::Leader => spawn(workload, &shared, reader(Query::Leader)).await,
        Protocol::Refused => spawn(workload, &shared, reader(Query::RefusedTry)).await,
        Protocol::EtcdGet => spawn(workload, &shared, || EtcdReader::open(target)).await,
    }?;

    // The time spent connecting must not count as a stall.
    shared.last_reply.set(Instant::now());
    let mut load = Load { shared, tasks };
    load.warm_up(options).await?;
    let sample = load.measure(options).await?;
    println!("{sample}");
    Ok(())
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
    async fn warm_up(&mut self, options: &Options) -> Result<(), Failure> {
        if self.shared.workload.is_timed() && options.pairs.is_none() {
            self.run_for(options.duration().min(WARM_UP)).await?;
            self.shared.stats.replace(Measurements::new());
        }
        Ok(())
    }

    /// Runs the workload to its end, and returns the sample. Latencies are in microseconds.
    async fn measure(&mut self, options: &Options) -> Result<Value, Failure> {
        // The harness reads the CPU clocks when it sees `start` and `stop`.
        println!("start");
        let start = Instant::now();
        if let Some(pairs) = options.pairs {
            self.run_until(|shared| shared.stats.borrow().pairs >= pairs)
                .await?;
        } else if self.shared.workload.is_timed() {
            self.run_for(options.duration()).await?;
        } else {
            self.run_until(|shared| !shared.is_running()).await?;
        }
        self.shared.stop();
        let seconds = start.elapsed().as_secs_f64();
        println!("stop");

        // The requests still in flight face less competition, and would lower the percentiles.
        let latency = self.shared.stats.borrow().latency.clone();
        self.join_tasks().await?;

        let stats = self.shared.stats.borrow();
        // The histogram is in nanoseconds.
        let micros = |quantile| latency.value_at_quantile(quantile) as f64 / 1000.0;
        Ok(json!({
            "pairs": stats.pairs,
            "rate": stats.pairs as f64 / seconds,
            "p50": micros(0.5),
            "p99": micros(0.99),
            "p999": micros(0.999),
            "bytes": stats.bytes_per_entry,
            "early": stats.early_expiries,
        }))
    }

    /// Waits for all tasks to finish. Fails if the server refused any request.
    async fn join_tasks(&mut self) -> Result<(), Failure> {
        self.run_until(|_| false).await?;
        let refusal = self.shared.refusal.take();
        refusal.map_or(Ok(()), Err)
    }

    /// Runs for `duration`, and then until at least one pair has completed.
    async fn run_for(&mut self, duration: Duration) -> Result<(), Failure> {
        let end = Instant::now() + duration;
        self.run_until(|shared| Instant::now() >= end && shared.stats.borrow().pairs > 0)
            .await
    }

    /// Runs the tasks until `done` returns true, or all of them have finished.
    async fn run_until(&mut self, done: impl Fn(&WorkloadState) -> bool) -> Result<(), Failure> {
        while !done(&self.shared) {
            let joined = tokio::time::timeout(POLL_INTERVAL, self.tasks.join_next()).await;
            match joined {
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
