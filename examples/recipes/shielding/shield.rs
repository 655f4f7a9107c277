//! Shields the work under a lock from cancellation (docs/recipes.md).
//!
//! A web server drops a handler's future when its caller disconnects. That would release the lock
//! while a request that the handler has sent is still in flight.

use fairlock::{Client, Error};
use std::time::Duration;
use tokio::sync::Notify;

static REQUEST_SENT: Notify = Notify::const_new();

/// Stands in for a request to a service that cannot check a fencing token.
async fn call_carrier(order: u64) {
    REQUEST_SENT.notify_one();
    tokio::time::sleep(Duration::from_millis(200)).await;
    println!("order {order} shipped");
}

async fn ship(client: &Client, order: u64) -> Result<(), Error> {
    // A caller that is cancelled while it waits still leaves the queue.
    let lock = client.acquire(format!("order:{order}")).await?;
    // The task owns the lock, and keeps running if this future is dropped.
    let task = tokio::spawn(async move {
        lock.check()?;
        call_carrier(order).await;
        lock.finish().await
    });
    task.await.expect("the task panicked")
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::builder().build()?;
    tokio::select! {
        result = ship(&client, 42) => result?,
        () = REQUEST_SENT.notified() => println!("caller cancelled"),
    }
    let next = client.acquire("order:42").await?;
    println!("next holder acquired the lock");
    next.finish().await
}
