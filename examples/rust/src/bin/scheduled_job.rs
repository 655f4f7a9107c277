//! Runs a scheduled job once, although three workers start it.
//!
//! The lock keeps the workers from running at the same time, and a completion record makes the
//! later ones skip the job. If a worker crashes before it writes the record, the next one runs it.

use fairlock::{Client, Error};
use std::cell::Cell;
use std::time::Duration;

async fn worker(runs: &Cell<u32>) -> Result<(), Error> {
    let client = Client::builder().build()?;
    let lock = client
        .acquire("nightly-report")
        .lease(Duration::from_secs(10))
        .keep_alive()
        .await?;
    if runs.get() == 0 {
        println!("running the report");
        tokio::time::sleep(Duration::from_millis(50)).await;
        runs.set(runs.get() + 1);
    } else {
        println!("report already done, skipping");
    }
    lock.release().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    // The completion record. A real job would store it in a database.
    let runs = Cell::new(0);
    tokio::try_join!(worker(&runs), worker(&runs), worker(&runs))?;
    println!("runs: {}", runs.get());
    Ok(())
}
