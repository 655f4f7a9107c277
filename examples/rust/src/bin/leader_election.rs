//! One candidate in an election. Run it with different names in two terminals, and stop the leader
//! with Ctrl+C: the other candidate takes over.
//!
//! The client renews the lease in the background, so a leader can stay for longer than one lease.
//! A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).

use fairlock::Client;
use signal_hook::{consts::SIGINT, consts::SIGTERM, iterator::Signals};
use std::time::Duration;

/// Return if the fence rejects the token, so that the leader resigns and campaigns again.
async fn work() {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = std::env::args()
        .nth(1)
        .ok_or("usage: leader_election NAME")?;
    // By default a signal kills the process, which leaves no leader until the lease expires.
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let (terminate, mut terminated) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || terminate.send(signals.forever().next()));

    let client = Client::builder().build()?;
    let election = client.election("leader");
    println!("{name} is a candidate");
    while !terminated.is_terminated() {
        // If the leader crashes, the next candidate takes over when the lease expires.
        let campaign = election.campaign(&name).lease(Duration::from_secs(10));
        let lock = tokio::select! {
            lock = campaign => lock?,
            _ = &mut terminated => break,
        };
        println!("{name} is the leader");
        tokio::select! {
            () = work() => {}
            _ = lock.wait_lost() => {}
            _ = &mut terminated => {}
        }
        println!("{name} steps down");
        lock.resign().await?;
        // During a partition, the next token can be stale too.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    client.close().await?;
    Ok(())
}
