//! Elects a leader. The other candidates wait, and take over in the order of their campaigns.
//!
//! The client renews the lease in the background, so a leader can stay for longer than one lease.
//! A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).

use fairlock::{Client, Error, Lock};
use signal_hook::{consts::SIGINT, consts::SIGTERM, iterator::Signals};
use std::time::Duration;

async fn campaign(client: &Client, name: &str) -> Result<Lock, Error> {
    // If the leader crashes, the next candidate takes over when the lease expires.
    let lease = Duration::from_secs(10);
    client.election("leader").campaign(name).lease(lease).await
}

async fn lead(name: &str, lock: Lock, work_time: Duration) -> Result<(), Error> {
    println!("{name} is the leader");
    let work = tokio::time::sleep(work_time);
    tokio::select! {
        () = work => println!("{name} steps down"),
        _ = lock.wait_lost() => println!("{name} lost the lock"),
    }
    lock.resign().await?;
    Ok(())
}

async fn elect(alpha: &Client, beta: &Client) -> Result<(), Error> {
    // Let alpha win, so that the output is deterministic.
    let lock = campaign(alpha, "alpha").await?;
    let first = lead("alpha", lock, Duration::from_millis(250));
    let second = async {
        let lock = campaign(beta, "beta").await?;
        lead("beta", lock, Duration::from_millis(50)).await
    };
    tokio::try_join!(first, second)?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // By default a signal kills the process, which leaves no leader until the lease expires.
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let (terminate, terminated) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || terminate.send(signals.forever().next()));

    let alpha = Client::builder().build()?;
    let beta = Client::builder().build()?;
    // Dropping the future stops the work, resigns and withdraws the waiting candidate.
    tokio::select! {
        result = elect(&alpha, &beta) => result?,
        _ = terminated => {}
    }
    tokio::try_join!(alpha.close(), beta.close())?;
    Ok(())
}
