//! Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md).

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), fairlock::Error> {
    let client = fairlock::Client::builder().build()?;

    let read = || client.acquire("document").shared();
    let readers = (read().await?, read().await?);
    let writer = client.try_acquire("document").await?;
    println!(
        "two readers, writer admitted: {}",
        writer.map_or("no", |_| "yes")
    );
    drop(readers);

    let permit = || client.acquire("gpu").limit(2);
    let permits = (permit().await?, permit().await?);
    let third = client.try_acquire("gpu").limit(2).await?;
    println!(
        "two permits, third admitted: {}",
        third.map_or("no", |_| "yes")
    );
    drop(permits);

    let heavy = client.acquire("memory").limit(8).weight(6).await?;
    if let fairlock::KeyState::Held(state) = client.inspect("memory").await? {
        println!("permits in use: {}", state.held_weight);
    }
    drop(heavy);

    let set = client.acquire_all(["account:7", "account:3"]).await?;
    for (key, token) in set.tokens() {
        println!("locked {} with token {token}", key.escape_ascii());
    }
    set.finish().await
}
