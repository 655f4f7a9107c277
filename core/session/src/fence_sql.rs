//! The SQL of fenced transactions, which `docs/fencing.md` describes. No binding has a copy.
//!
//! The statements contain only constants, integers and hexadecimal digits, so no key can inject
//! SQL. They avoid `?`, `%` and `:`, which drivers and ORMs treat as placeholders.
//!
//! A holder first *claims* its keys, which raises their tokens in the fence table. Each of its
//! transactions then *checks* that the table still has those tokens. An SQL expression cannot raise
//! an error directly, so each dialect provokes an error that quotes the message. See [`FenceSql`].

use crate::error::{Error, ErrorExt, ErrorKind};
use crate::text::quote_key;
use fairlock_protocol::{Key, Token};
use std::str::FromStr;
use std::time::Duration;

/// The phrase that precedes the token in the error that `check` raises.
const STALE: &str = "stale fencing token ";
/// The savepoint or setting that exists only as long as the transaction of `check`.
const MARKER: &str = "fairlock_transaction";
/// The limit on the idle time that a transaction gets from its lease.
const MAX_IDLE_SECONDS: u64 = 24 * 60 * 60;
/// The least time that a claim on PostgreSQL waits for an earlier holder's transaction. It normally
/// waits for one lease, which may be shorter than an ordinary transaction.
const MIN_CLAIM_WAIT_SECONDS: u64 = 10;
/// The most keys for which `check` has a subquery each. Up to about this number, that is the
/// cheaper form. Its cost then grows quadratically.
const MAX_SUBQUERIES: usize = 8;
/// The clause that keeps a claim from lowering a token, in PostgreSQL and SQLite.
const KEEP_HIGHER_TOKEN: &str = "ON CONFLICT (name) DO UPDATE SET token = excluded.token \
                                 WHERE fairlock_fence.token < excluded.token";

/// A database that supports fenced transactions.
///
/// It parses from `postgresql`, `mysql`, `mariadb` and `sqlite`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum SqlDialect {
    /// PostgreSQL.
    PostgreSql,
    /// MySQL and MariaDB.
    MySql,
    /// SQLite 3.38 or later.
    Sqlite,
}

impl SqlDialect {
    /// Returns the statement that creates the fence table.
    fn table(self) -> String {
        let (name, token, options) = match self {
            Self::PostgreSql => ("bytea", "bigint", ""),
            Self::MySql => ("varbinary(512)", "bigint", " ENGINE = InnoDB"),
            // Only SQLite allows NULL in a primary key.
            Self::Sqlite => ("blob NOT NULL", "integer", ""),
        };
        format!(
            "CREATE TABLE fairlock_fence (name {name} PRIMARY KEY, token {token} NOT NULL){options}"
        )
    }

    /// Returns an expression for a byte string.
    fn bytes(self, bytes: &[u8]) -> String {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        match self {
            Self::PostgreSql => format!("decode('{hex}', 'hex')"),
            Self::MySql | Self::Sqlite => format!("x'{hex}'"),
        }
    }

    /// Returns the rows of a `VALUES` list.
    fn values(self, rows: &[FenceRow]) -> String {
        let value = |row: &FenceRow| format!("({}, {})", self.bytes(&row.name), row.token);
        rows.iter().map(value).collect::<Vec<_>>().join(", ")
    }

    /// Returns a query for `rows` in their order, with the names in `column1` and the tokens in
    /// `column2`.
    fn select(self, rows: &[FenceRow]) -> String {
        match self {
            Self::PostgreSql | Self::Sqlite => format!("VALUES {}", self.values(rows)),
            // MySQL and MariaDB have no syntax for `VALUES` in common.
            Self::MySql => {
                let select = |row: &FenceRow| {
                    let name = self.bytes(&row.name);
                    format!("SELECT {name} AS column1, {} AS column2", row.token)
                };
                let selects: Vec<_> = rows.iter().map(select).collect();
                selects.join(" UNION ALL ")
            }
        }
    }

    /// Returns the last branches of a `CASE`. They lock the rows in order, and yield an error
    /// message at the first one without its token. If there is none, they yield `otherwise`.
    fn when_stale(self, rows: &[FenceRow], otherwise: &str) -> String {
        if rows.len() <= MAX_SUBQUERIES {
            let branches: Vec<_> = rows.iter().map(|row| self.stale_branch(row)).collect();
            return format!("{} ELSE {otherwise}", branches.join(" "));
        }

        // The database plans one subquery, and runs it for each key in turn. A join would leave the
        // order of the locks to the planner, and would lock rows after a stale one.
        let held = self.select(rows);
        let is_stale = self.is_stale("held.column1", "held.column2");
        let message = self.stale_message(&["' fencing token '", "held.column2"]);
        let first_stale =
            format!("SELECT {message} FROM ({held}) AS held WHERE {is_stale} LIMIT 1");
        format!("WHEN 1 = 1 THEN COALESCE(({first_stale}), {otherwise})")
    }

    /// Returns the branch of [`Self::when_stale`] for one row.
    fn stale_branch(self, row: &FenceRow) -> String {
        let token = row.token.to_string();
        let is_stale = self.is_stale(&self.bytes(&row.name), &token);
        let message = self.stale_message(&[&format!("' fencing token {token}'")]);
        format!("WHEN {is_stale} THEN {message}")
    }

    /// Returns a condition that locks a row, and is true unless the row has the token. Both
    /// arguments are SQL expressions.
    fn is_stale(self, name: &str, token: &str) -> String {
        let source = format!("FROM fairlock_fence WHERE name = {name}");
        match self {
            Self::PostgreSql => {
                format!("NOT EXISTS (SELECT 1 {source} AND token = {token} FOR UPDATE)")
            }
            // Only MySQL accepts a claim if `name` is not unique. Each claim then adds a row, which
            // makes this subquery raise.
            Self::MySql => format!("COALESCE((SELECT token {source} FOR UPDATE), 0) <> {token}"),
            Self::Sqlite => format!("NOT EXISTS (SELECT 1 {source} AND token = {token})"),
        }
    }

    /// Returns an expression that concatenates the word "stale" and the expressions in `rest`.
    ///
    /// Some ORMs quote the statement in every error. If it contained the whole phrase, any failure
    /// would look like a stale token, so the database assembles the phrase.
    fn stale_message(self, rest: &[&str]) -> String {
        match self {
            Self::MySql => format!("concat('stale', {})", rest.join(", ")),
            Self::PostgreSql | Self::Sqlite => format!("'stale' || {}", rest.join(" || ")),
        }
    }
}

impl FromStr for SqlDialect {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "postgresql" => Ok(Self::PostgreSql),
            "mysql" | "mariadb" => Ok(Self::MySql),
            "sqlite" => Ok(Self::Sqlite),
            _ => Err(Error::invalid_argument(format!(
                "dialect must be postgresql, mysql, mariadb or sqlite, got {name:?}"
            ))),
        }
    }
}

/// A key with its namespace, and the token of its grant.
pub(crate) struct FenceRow {
    pub(crate) name: Vec<u8>,
    pub(crate) token: Token,
}

/// The statements that fence the transactions of one grant. Returned by `Lock::fence_sql`.
///
/// They have no parameters, and their results need not be read. See `docs/fencing.md`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FenceSql {
    /// Creates the table `fairlock_fence`. It is the same for every lock.
    pub table: String,
    /// Records the grant's tokens. Run it once after the acquire, in autocommit mode. It waits for
    /// an earlier holder's open transaction, and fails if that takes too long.
    pub claim: String,
    /// Run it first in every transaction. It raises an error that contains "stale fencing token"
    /// unless the table has the grant's tokens. Except on SQLite, it also limits the transaction's
    /// idle time to the lease.
    pub check: String,
    /// For MySQL, restores the connection's idle limit. Run it after the commit or rollback.
    pub reset: Option<String>,
    /// The bindings' helpers run this after `check`, to prepare `verify`.
    #[doc(hidden)]
    pub mark: Option<String>,
    /// The helpers run this before the commit. It raises unless the transaction is that of `check`.
    #[doc(hidden)]
    pub verify: String,
}

impl FenceSql {
    /// The rows must be sorted, so that two sets cannot deadlock.
    pub(crate) fn new(dialect: SqlDialect, rows: &[FenceRow], lease: Duration) -> Self {
        let idle_seconds = (lease.as_millis().div_ceil(1000) as u64).min(MAX_IDLE_SECONDS);
        match dialect {
            SqlDialect::PostgreSql => Self::postgresql(rows, idle_seconds),
            SqlDialect::MySql => Self::mysql(rows, idle_seconds),
            SqlDialect::Sqlite => Self::sqlite(rows),
        }
    }

    /// Builds the statements for PostgreSQL, which raise an error by casting its message to an
    /// integer. A `DO` block could raise a cleaner error, but would leave an entry in
    /// `pg_stat_statements` for each grant.
    fn postgresql(rows: &[FenceRow], idle_seconds: u64) -> Self {
        let dialect = SqlDialect::PostgreSql;

        // A transaction in COPY, or with an unread result, is not idle. The TCP settings end it if
        // its client's host is gone.
        let probe_seconds = idle_seconds.div_ceil(4);
        let limits = format!(
            "('idle_in_transaction_session_timeout', '', '{idle_seconds}s'), \
             ('tcp_user_timeout', 'ms', '{idle_seconds}s'), \
             ('tcp_keepalives_idle', 's', '{probe_seconds}s'), \
             ('tcp_keepalives_interval', 's', '{probe_seconds}s')"
        );

        let wait_seconds = idle_seconds.max(MIN_CLAIM_WAIT_SECONDS);
        let claim_limits = format!("{limits}, ('lock_timeout', '', '{wait_seconds}s')");
        let set_marker = format!("set_config('fairlock.{MARKER}', '1', true)");

        Self {
            table: dialect.table(),
            claim: format!(
                "INSERT INTO fairlock_fence (name, token) SELECT * FROM (VALUES {}) AS claimed \
                 WHERE {} {KEEP_HIGHER_TOKEN}",
                dialect.values(rows),
                tighten_settings(&claim_limits),
            ),
            // Outside a transaction, `now()` equals the statement's timestamp. The two can also be
            // equal by chance if the clock counts whole milliseconds, as PGlite's does, so such a
            // time raises no error.
            check: format!(
                "SELECT CAST(CASE WHEN now() = statement_timestamp() \
                 AND now() <> date_trunc('milliseconds', now()) \
                 THEN 'the fence must be checked inside a transaction' {} END AS integer) \
                 WHERE {}",
                dialect.when_stale(rows, &set_marker),
                tighten_settings(&limits),
            ),
            reset: None,
            mark: None,
            verify: format!(
                "SELECT CAST(CASE current_setting('fairlock.{MARKER}', true) WHEN '1' THEN '1' \
                 ELSE '{MARKER} has ended' END AS integer)"
            ),
        }
    }

    /// Builds the statements for MySQL. `check` raises an error by assigning its message to the
    /// variable `sql_notes`, which unlike a failed cast is an error in every SQL mode. Otherwise it
    /// assigns the variable's current value. A failed `SET` changes no variable.
    fn mysql(rows: &[FenceRow], idle_seconds: u64) -> Self {
        let dialect = SqlDialect::MySql;
        // The connection's own idle limit, which `check` saves in a variable and `reset` restores.
        let original = "CAST(COALESCE(@fairlock_wait_timeout, @@SESSION.wait_timeout) AS UNSIGNED)";

        Self {
            table: dialect.table(),
            claim: format!(
                "INSERT INTO fairlock_fence (name, token) VALUES {} \
                 ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token))",
                dialect.values(rows),
            ),
            // Only MariaDB has `in_transaction`, and only MariaDB executes such a comment.
            check: format!(
                "SET SESSION sql_notes = CASE /*M! WHEN @@autocommit AND NOT @@in_transaction \
                 THEN 'the fence must be checked inside a transaction' */ {} END, \
                 @fairlock_wait_timeout = {original}, \
                 SESSION wait_timeout = CAST(LEAST(@@SESSION.wait_timeout, {idle_seconds}) AS UNSIGNED)",
                dialect.when_stale(rows, "IF(@@SESSION.sql_notes, 'ON', 'OFF')"),
            ),
            reset: Some(format!(
                "SET SESSION wait_timeout = {original}, @fairlock_wait_timeout = NULL"
            )),
            mark: Some(format!("SAVEPOINT {MARKER}")),
            verify: format!("RELEASE SAVEPOINT {MARKER}"),
        }
    }

    /// Builds the statements for SQLite. `check` raises an error by using its message as a JSON
    /// path. It inserts nothing, but is an `INSERT` so that it takes the write lock.
    fn sqlite(rows: &[FenceRow]) -> Self {
        let dialect = SqlDialect::Sqlite;
        Self {
            table: dialect.table(),
            claim: format!(
                "INSERT INTO fairlock_fence (name, token) VALUES {} {KEEP_HIGHER_TOKEN}",
                dialect.values(rows),
            ),
            check: format!(
                "INSERT INTO fairlock_fence SELECT NULL, NULL \
                 WHERE json_extract('0', CASE {} END)",
                dialect.when_stale(rows, "'$'"),
            ),
            reset: None,
            mark: Some(format!("SAVEPOINT {MARKER}")),
            verify: format!("RELEASE SAVEPOINT {MARKER}"),
        }
    }
}

/// Returns a condition that is always true, and whose evaluation changes PostgreSQL's settings
/// until the transaction ends. Settings that are already stricter stay as they are.
///
/// `settings` lists SQL rows of `(name, unit, value)`, where `unit` is the suffix that
/// `current_setting` omits for that setting.
fn tighten_settings(settings: &str) -> String {
    format!(
        "(SELECT count(set_config(name, value, true)) \
         FROM (VALUES {settings}) AS settings (name, unit, value) \
         WHERE CAST(current_setting(name) || unit AS interval) \
         NOT BETWEEN '1ms' AND CAST(value AS interval)) >= 0"
    )
}

/// Returns the token that a database error reports as stale.
pub(crate) fn stale_token(message: &str) -> Option<u64> {
    let (_, rest) = message.split_once(STALE)?;
    let mut digits = rest.split(|c: char| !c.is_ascii_digit());
    digits.next()?.parse().ok()
}

/// Returns the error for a stale token. A client that still holds its lock has no successor on its
/// own server, so the message then suggests other causes.
pub(crate) fn stale_error(token: u64, key: Option<&Key>, is_held: bool) -> Error {
    let cause = if is_held {
        "the lock was still held here, so either another node has granted the key, or \
         fairlock_fence has tokens from another server, such as a test's"
    } else {
        "a later holder has claimed the key"
    };

    let subject = key.map_or_else(String::new, |key| format!(" for {}", quote_key(key)));
    let message = format!("{STALE}{token}{subject}: {cause}");
    Error::new(ErrorKind::StaleToken, message).or_key(key)
}

/// Returns the cause and the remedy of a failure other than a stale token, if they are known.
/// PostgreSQL's messages are often translated, so its errors are matched by SQLSTATE.
pub(crate) fn explain(dialect: SqlDialect, message: &str) -> Option<String> {
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
    let table = dialect.table();

    if mentions(&["42P01", "fairlock_fence' doesn't exist", "no such table"]) {
        Some(format!(
            "the fence table is missing; create it with: {table}"
        ))
    } else if mentions(&["42P10", "more than 1 row", "does not match any PRIMARY KEY"]) {
        Some(format!(
            "the fence table's column `name` is not unique; stop all holders, drop the table, \
             and create it with: {table}"
        ))
    } else if mentions(&["55P03", "Lock wait timeout exceeded"]) {
        Some(
            "timed out waiting for another holder's open transaction, which has locked a row of \
             fairlock_fence; that holder may be paused in COPY or a batch, so end its database session"
                .to_owned(),
        )
    } else if mentions(&[MARKER]) {
        Some(
            "the fenced transaction ended early, so later statements were not fenced; do not commit \
             or roll back inside it, ignore an error that ends it, or on MySQL run TRUNCATE or \
             other DDL, which commits"
                .to_owned(),
        )
    } else {
        None
    }
}
