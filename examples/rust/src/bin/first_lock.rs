//! Acquires a lock, prints its fencing token and releases it.

use std::time::Duration;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), fairlock::Error> {
    let client = fairlock::Client::builder().build()?;
    let lock = client
        .acquire("order:42")
        .wait(Duration::from_secs(5))
        .await?;
    println!("acquired order:42 with token {}", lock.token());
    lock.release().await?;
    println!("released order:42");
    Ok(())
}
