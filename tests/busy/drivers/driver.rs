//! The Rust driver. See `../test_busy.py` for the workloads.

use fairlock::{Client, Error};
use std::time::{Duration, Instant};
use std::{env, thread};
use tokio::task::JoinSet;

const THREADS: usize = 100;
const PAIRS: usize = 30_000;
/// Lets all threads start before any of them spins.
const START_DELAY: Duration = Duration::from_secs(1);
const PAIR_LEASE: Duration = Duration::from_secs(3600);

fn spin(duration: Duration) {
    let end = Instant::now() + START_DELAY + duration;
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                thread::sleep(START_DELAY);
                while Instant::now() < end {}
            });
        }
    });
}

async fn burst(client: &Client) -> Result<(), Error> {
    let mut pairs = JoinSet::new();
    for key in 0..PAIRS {
        let acquire = client.acquire(key.to_string()).lease(PAIR_LEASE);
        pairs.spawn(async { acquire.await?.finish().await });
    }
    pairs.join_all().await.into_iter().collect()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = env::args().collect();
    let workload = &arguments[1];
    let lease = Duration::from_secs(arguments[2].parse()?);

    let client = Client::new(env::var("FAIRLOCK_SERVERS")?.as_str())?;
    let lock = client.acquire("held").lease(lease).keep_alive().await?;

    if workload == "spin" {
        spin(lease);
    } else {
        burst(&client).await?;
    }

    // Fails if the lock was lost.
    lock.finish().await?;
    Ok(())
}
