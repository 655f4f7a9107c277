package fairlock

import (
	"fmt"
	"sync"

	"fairlock.example/fairlock/internal/core"
	"fairlock.example/fairlock/internal/fencehook"
)

// A Dialect is the SQL of one kind of database.
type Dialect string

const (
	// PostgreSQL is the dialect of PostgreSQL.
	PostgreSQL Dialect = "postgresql"
	// MySQL is the dialect of MySQL and MariaDB.
	MySQL Dialect = "mysql"
	// SQLite is the dialect of SQLite 3.38 or later.
	SQLite Dialect = "sqlite"
)

// FenceSQL has the statements that fence the transactions of one grant. They have no parameters,
// and their results need not be read. They differ for every grant, so do not prepare them.
type FenceSQL struct {
	// Table creates the table fairlock_fence. It is the same for every lock.
	Table string
	// Claim records the grant's tokens. Run it once after the acquire, outside any transaction. It
	// waits for an earlier holder's open transaction, and fails if that takes too long.
	Claim string
	// Check must run first in every transaction. Unless the table has the grant's tokens, it fails
	// with a driver's error that contains "stale fencing token". Except in SQLite, it also limits
	// the transaction's idle time to the lease.
	Check string
	// Reset restores the connection's idle limit in MySQL, and is empty for the other dialects. Run
	// it on the same connection after the commit or rollback.
	Reset string

	// sqlfence runs mark, which may be empty, after Check, and verify before the commit. verify
	// fails if the transaction has ended in between.
	mark, verify string
}

// FenceSQL returns the statements that fence the transactions of any driver or ORM. With
// [database/sql], [fairlock.example/fairlock/sqlfence] runs them for you.
//
// It does not contact the server. It fails with [ErrInvalidArgument] for an unknown dialect, a
// shared lock, a permit, and a released or detached lock. See "Fenced transactions" in
// docs/semantics.md.
func (l *Lock) FenceSQL(dialect Dialect) (fence FenceSQL, err error) {
	g := l.grant
	err = g.session.runAsCaller(func(m *core.Module) {
		m.Xfence_sql(g.id, pass(m, string(dialect)))
		fence = g.session.result.fenceSQL
	})
	return fence, err
}

// explainFenceError returns the error to report for cause, the failure of a fence's statement.
// If message shows that the token is stale, the core also reports the lock as lost.
func (l *Lock) explainFenceError(dialect, message string, cause error) error {
	g := l.grant
	var explanation string
	err := g.session.runAsCaller(func(m *core.Module) {
		m.Xexplain_fence_error(g.id, pass(m, dialect), pass(m, message))
		explanation = g.session.result.explanation
	})

	switch {
	case err != nil:
		return err
	case explanation != "":
		return fmt.Errorf("fairlock: %s: %w", explanation, cause)
	}
	return cause
}

// init gives package sqlfence access to internals that are not part of the public API.
func init() {
	fencehook.Statements = func(fence any) (mark, verify string) {
		return fence.(FenceSQL).mark, fence.(FenceSQL).verify
	}
	fencehook.Claimed = func(lock any) *sync.Map { return &lock.(*Lock).claimed }
	fencehook.Explain = func(lock any, dialect, message string, cause error) error {
		return lock.(*Lock).explainFenceError(dialect, message, cause)
	}
}
