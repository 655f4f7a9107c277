//! Protects a read-modify-write with fencing tokens (docs/fencing.md).
//!
//! A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
//! lock and reads the same value. Then both write, the slow one first. The counter must reject that
//! write, or an increment is lost.

use fairlock::{Client, Lock};
use rusqlite::{Connection, OptionalExtension};
use std::time::Duration;

const TABLE: &str = "CREATE TABLE fairlock_fence (name blob PRIMARY KEY, token integer NOT NULL)";
const CLAIM: &str = "INSERT INTO fairlock_fence (name, token) VALUES (?, ?)
    ON CONFLICT (name) DO UPDATE SET token = excluded.token
    WHERE fairlock_fence.token < excluded.token";
const CHECK: &str =
    "UPDATE fairlock_fence SET token = token WHERE name = ? AND token = ? RETURNING token";

/// Runs `body` in a transaction, or returns `None` if a later holder has claimed the key.
fn fenced<T>(
    db: &mut Connection,
    client: &Client,
    lock: &Lock,
    body: impl FnOnce(&Connection) -> rusqlite::Result<T>,
) -> rusqlite::Result<Option<T>> {
    let name = [client.namespace(), lock.key_bytes()].concat();
    let row = (&name, lock.token().get());
    // The claim commits on its own, so that a rollback of the body cannot undo it.
    db.execute(CLAIM, row)?;

    let transaction = db.transaction()?;
    let claimed = transaction.query_row(CHECK, row, |_| Ok(())).optional()?;
    if claimed.is_none() {
        return Ok(None);
    }
    let value = body(&transaction)?;
    transaction.commit()?;
    Ok(Some(value))
}

fn read(db: &Connection) -> rusqlite::Result<i64> {
    db.query_row("SELECT value FROM counter", [], |row| row.get(0))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut db = Connection::open_in_memory()?;
    db.execute_batch(TABLE)?;
    db.execute_batch("CREATE TABLE counter AS SELECT 0 AS value")?;
    let client = Client::builder().build()?;

    let short_lease = Duration::from_millis(500);
    let slow = client.acquire("counter").lease(short_lease).await?;
    let slow_value = fenced(&mut db, &client, &slow, read)?.ok_or("stale token")?;
    println!("slow writer read {slow_value} with token {}", slow.token());

    // Granted when the slow writer's lease expires.
    let fast = client.acquire("counter").await?;
    let fast_value = fenced(&mut db, &client, &fast, read)?.ok_or("stale token")?;
    println!("fast writer read {fast_value} with token {}", fast.token());

    let mut accepted = 0;
    for (name, lock, value) in [("slow", &slow, slow_value), ("fast", &fast, fast_value)] {
        let write = |db: &Connection| db.execute("UPDATE counter SET value = ?", [value + 1]);
        if fenced(&mut db, &client, lock, write)?.is_some() {
            accepted += 1;
            println!("{name} write accepted");
        } else {
            println!("{name} write rejected");
        }
    }

    let counter = read(&db)?;
    println!("accepted increments: {accepted}, counter: {counter}");
    fast.release().await?;
    Ok(())
}
