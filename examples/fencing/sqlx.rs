//! Fenced transactions with sqlx 0.9 and PostgreSQL. Create `fairlock_fence` in a migration.
//!
//! Call `claim` once after the acquire, and then `begin` in place of `pool.begin()`.

use fairlock::{FenceSql, Lock, SqlDialect};
use sqlx::{AssertSqlSafe, PgPool, PgTransaction, raw_sql};
use std::error::Error;

pub async fn claim(pool: &PgPool, lock: &Lock) -> Result<FenceSql, Box<dyn Error + Send + Sync>> {
    let fence = lock.fence_sql(SqlDialect::PostgreSql)?;
    // Unlike `query`, `raw_sql` does not prepare and cache the statement.
    raw_sql(AssertSqlSafe(&*fence.claim)).execute(pool).await?;
    Ok(fence)
}

/// Fails with "stale fencing token" if a later holder has claimed the key.
pub async fn begin(pool: &PgPool, fence: &FenceSql) -> sqlx::Result<PgTransaction<'static>> {
    let mut transaction = pool.begin().await?;
    let check = raw_sql(AssertSqlSafe(&*fence.check));
    check.execute(&mut *transaction).await?;
    Ok(transaction)
}
