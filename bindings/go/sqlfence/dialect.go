package sqlfence

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"
)

// A Dialect is the SQL for one kind of database. Use [PostgreSQL], [MySQL] or [SQLite].
type Dialect struct {
	// The statements follow those in docs/fencing.md.
	table, limit, reset, claim, check string

	limitArgument func(seconds int64) any
	claimOptions  *sql.TxOptions
	// noTable is the SQLSTATE or a part of the message if the table is missing.
	noTable string
}

// PostgreSQL is the dialect of PostgreSQL.
var PostgreSQL = &Dialect{
	table: "CREATE TABLE fairlock_fence (name bytea PRIMARY KEY, token bigint NOT NULL)",
	limit: `SELECT set_config('tcp_user_timeout',
		set_config('idle_in_transaction_session_timeout', $1, true), true)`,
	claim: `INSERT INTO fairlock_fence (name, token) VALUES ($1, $2) ON CONFLICT (name)
		DO UPDATE SET token = excluded.token WHERE fairlock_fence.token < excluded.token`,
	check: "SELECT token FROM fairlock_fence WHERE name = $1 AND token = $2 FOR UPDATE",

	limitArgument: func(seconds int64) any { return fmt.Sprintf("%ds", seconds) },
	// At a stricter level, a concurrent claim would be a serialization failure.
	claimOptions: &sql.TxOptions{Isolation: sql.LevelReadCommitted},
	noTable:      "42P01",
}

// MySQL is the dialect of MySQL and MariaDB.
var MySQL = &Dialect{
	table: "CREATE TABLE fairlock_fence (name varbinary(512) PRIMARY KEY, token bigint NOT NULL) ENGINE = InnoDB",
	// The driver leaves autocommit on, which would apply to the statements after a deadlock.
	limit: "SET @fairlock_wait_timeout = @@SESSION.wait_timeout, SESSION wait_timeout = ?" +
		", @fairlock_autocommit = @@SESSION.autocommit, SESSION autocommit = 0",
	reset: "SET SESSION wait_timeout = @fairlock_wait_timeout" +
		", SESSION autocommit = @fairlock_autocommit",
	claim: `INSERT INTO fairlock_fence (name, token) VALUES (?, ?)
		ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token))`,
	check: "SELECT token FROM fairlock_fence WHERE name = ? AND token = ? FOR UPDATE",

	limitArgument: func(seconds int64) any { return seconds },
	noTable:       "Error 1146",
}

// SQLite is the dialect of SQLite 3.35 or later.
var SQLite = &Dialect{
	table: "CREATE TABLE fairlock_fence (name blob PRIMARY KEY, token integer NOT NULL)",
	claim: `INSERT INTO fairlock_fence (name, token) VALUES (?, ?) ON CONFLICT (name)
		DO UPDATE SET token = excluded.token WHERE fairlock_fence.token < excluded.token`,
	check: "UPDATE fairlock_fence SET token = token WHERE name = ? AND token = ? RETURNING token",

	noTable: "no such table",
}

// explain adds the remedy to the error for a missing table, without importing a driver.
func (d *Dialect) explain(err error) error {
	text := err.Error()
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		text += coded.SQLState()
	}
	if !strings.Contains(text, d.noTable) {
		return err
	}
	return fmt.Errorf("fairlock: the fence table is missing; create it with %q: %w", d.table, err)
}
