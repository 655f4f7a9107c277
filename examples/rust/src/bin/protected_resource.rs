//! Protects a read-modify-write with fencing tokens (docs/fencing.md).
//!
//! A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
//! lock and reads the same value. Then both write, the slow one first. The counter must reject that
//! write, or an increment is lost.

use fairlock::{Client, Token};
use rusqlite::Connection;
use std::time::Duration;

fn read(db: &Connection, token: Token) -> rusqlite::Result<i64> {
    let token = token.get();
    // Step 1: record the token, then read. Earlier holders can no longer write.
    db.execute("UPDATE counter SET token = ?1 WHERE token <= ?1", [token])?;
    db.query_row("SELECT value FROM counter", [], |row| row.get(0))
}

fn write(db: &Connection, token: Token, value: i64) -> rusqlite::Result<bool> {
    // Step 2: check the token and write, atomically.
    let sql = "UPDATE counter SET value = ?2, token = ?1 WHERE token <= ?1";
    Ok(db.execute(sql, (token.get(), value))? == 1)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let db = Connection::open_in_memory()?;
    db.execute_batch(
        "CREATE TABLE counter (value BIGINT NOT NULL, token BIGINT NOT NULL);
         INSERT INTO counter VALUES (0, 0);",
    )?;
    let client = Client::builder().build()?;

    let short_lease = Duration::from_millis(500);
    let slow = client.acquire("counter").lease(short_lease).await?;
    let slow_value = read(&db, slow.token())?;
    println!("slow writer read {slow_value} with token {}", slow.token());

    // Granted when the slow writer's lease expires.
    let fast = client.acquire("counter").await?;
    let fast_value = read(&db, fast.token())?;
    println!("fast writer read {fast_value} with token {}", fast.token());

    let mut accepted = 0;
    for (name, lock, value) in [("slow", &slow, slow_value), ("fast", &fast, fast_value)] {
        if write(&db, lock.token(), value + 1)? {
            accepted += 1;
            println!("{name} write accepted");
        } else {
            println!("{name} write rejected");
        }
    }

    let counter = read(&db, fast.token())?;
    println!("accepted increments: {accepted}, counter: {counter}");
    fast.release().await?;
    Ok(())
}
