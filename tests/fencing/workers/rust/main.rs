//! The worker for the sqlx recipe. ../../holders.py describes the commands.
//!
//! It has only the commands that test_recipes.py needs on PostgreSQL.

#[path = "../../../../examples/fencing/sqlx.rs"]
mod recipe;

use fairlock::{Client, FenceSql, Lock};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, PgPool, PgTransaction, Row, raw_sql};
use std::time::Duration;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct Worker {
    client: Client,
    pool: PgPool,
    lock: Option<Lock>,
    /// The statements of `lock`, once it has claimed its key.
    fence: Option<FenceSql>,
    transaction: Option<PgTransaction<'static>>,
}

impl Worker {
    /// Runs a command, and returns the value for its answer.
    async fn run(&mut self, line: &str) -> Result<String> {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("lock", arguments) => return self.lock(arguments).await,
            ("sql", statement) => return self.sql(statement).await,
            ("release", _) => self.release().await?,
            ("begin", "plain") => self.begin_plain().await?,
            ("begin", _) => self.begin_fenced().await?,
            ("commit", _) => self.commit().await?,
            _ => panic!("unknown command: {line}"),
        }
        Ok(String::new())
    }

    async fn lock(&mut self, arguments: &str) -> Result<String> {
        let (key, lease_ms) = arguments.split_once(' ').ok_or("no lease")?;
        let lease = Duration::from_millis(lease_ms.parse()?);
        let lock = self.client.acquire(key).lease(lease).await?;
        let token = lock.token();

        self.lock = Some(lock);
        self.fence = None;
        Ok(token.to_string())
    }

    async fn release(&mut self) -> Result<()> {
        let lock = self.lock.take().ok_or("no lock")?;
        lock.release().await?;
        Ok(())
    }

    async fn begin_plain(&mut self) -> Result<()> {
        self.transaction = Some(self.pool.begin().await?);
        Ok(())
    }

    async fn begin_fenced(&mut self) -> Result<()> {
        // The recipe claims once for each lock.
        if self.fence.is_none() {
            let lock = self.lock.as_ref().ok_or("no lock")?;
            self.fence = Some(recipe::claim(&self.pool, lock).await?);
        }

        let fence = self.fence.as_ref().expect("the key is claimed");
        self.transaction = Some(recipe::begin(&self.pool, fence).await?);
        Ok(())
    }

    async fn commit(&mut self) -> Result<()> {
        let transaction = self.transaction.take().ok_or("not begun")?;
        transaction.commit().await?;
        Ok(())
    }

    /// Returns the first column of the first row, or the empty string if there is none.
    async fn sql(&mut self, statement: &str) -> Result<String> {
        let query = raw_sql(AssertSqlSafe(statement));
        let rows = match &mut self.transaction {
            Some(transaction) => query.fetch_all(&mut **transaction).await?,
            None => query.fetch_all(&self.pool).await?,
        };
        match rows.first() {
            Some(row) => Ok(row.try_get_raw(0)?.as_str()?.to_owned()),
            None => Ok(String::new()),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let url = std::env::args().next_back().ok_or("no URL")?;
    let mut worker = Worker {
        client: Client::builder().build()?,
        pool: PgPoolOptions::new()
            .max_connections(1)
            .connect(&url)
            .await?,
        lock: None,
        fence: None,
        transaction: None,
    };

    println!("ready");
    for line in std::io::stdin().lines() {
        let result = worker.run(&line?).await;
        match result.map_err(|error| error.to_string()) {
            Ok(value) => println!("ok {value}"),
            Err(error) if error.contains("stale fencing token") => println!("stale {error}"),
            Err(error) => println!("error {error}"),
        }
    }
    Ok(())
}
