//! Protects a read-modify-write with fencing tokens (docs/fencing.md).
//!
//! A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
//! lock and reads the same value. Then both write, the slow one first. The counter must reject that
//! write, or an increment is lost.

use fairlock::{Client, FenceSql, SqlDialect};
use rusqlite::Connection;
use std::time::Duration;

/// Runs `body` in a transaction, which fails if a later holder has claimed the key.
fn fenced<T>(
    db: &mut Connection,
    fence: &FenceSql,
    body: impl FnOnce(&Connection) -> rusqlite::Result<T>,
) -> rusqlite::Result<T> {
    let transaction = db.transaction()?;
    transaction.execute_batch(&fence.check)?;
    let value = body(&transaction)?;
    transaction.commit()?;
    Ok(value)
}

fn read(db: &Connection) -> rusqlite::Result<i64> {
    db.query_row("SELECT value FROM counter", [], |row| row.get(0))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut db = Connection::open_in_memory()?;
    db.execute_batch("CREATE TABLE counter AS SELECT 0 AS value")?;
    let client = Client::builder().build()?;

    let short_lease = Duration::from_millis(500);
    let slow = client.acquire("counter").lease(short_lease).await?;
    let slow_fence = slow.fence_sql(SqlDialect::Sqlite)?;
    db.execute_batch(&slow_fence.table)?; // An application creates it in a migration.
    db.execute_batch(&slow_fence.claim)?; // Once for each grant, outside a transaction.
    let slow_value = fenced(&mut db, &slow_fence, read)?;
    println!("slow writer read {slow_value} with token {}", slow.token());

    // Granted when the slow writer's lease expires.
    let fast = client.acquire("counter").await?;
    let fast_fence = fast.fence_sql(SqlDialect::Sqlite)?;
    db.execute_batch(&fast_fence.claim)?;
    let fast_value = fenced(&mut db, &fast_fence, read)?;
    println!("fast writer read {fast_value} with token {}", fast.token());

    let mut accepted = 0;
    for (name, fence, value) in [
        ("slow", &slow_fence, slow_value),
        ("fast", &fast_fence, fast_value),
    ] {
        let write = |db: &Connection| db.execute("UPDATE counter SET value = ?", [value + 1]);
        match fenced(&mut db, fence, write) {
            Ok(_) => {
                accepted += 1;
                println!("{name} write accepted");
            }
            Err(error) if error.to_string().contains("stale fencing token") => {
                println!("{name} write rejected");
            }
            Err(error) => return Err(error.into()),
        }
    }

    let counter = read(&db)?;
    println!("accepted increments: {accepted}, counter: {counter}");
    fast.release().await?;
    Ok(())
}
