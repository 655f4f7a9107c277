// Package sqlfence runs [database/sql] transactions that a former holder of a lock cannot commit
// once a later holder has claimed the key. For another driver or an ORM, use
// [fairlock.Lock.FenceSQL].
//
// Create the table fairlock_fence in a migration; docs/fencing.md has the statement. Then run every
// read and write of the protected data through [Dialect.Do]:
//
//	err := sqlfence.PostgreSQL.Do(ctx, db, lock, nil, func(ctx context.Context, tx *sql.Tx) error {
//		return save(ctx, tx, invoice)
//	})
package sqlfence

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/internal/fencehook"
)

// A Dialect runs fenced transactions on one kind of database.
type Dialect fairlock.Dialect

// The dialects are those of package fairlock.
const (
	PostgreSQL = Dialect(fairlock.PostgreSQL)
	MySQL      = Dialect(fairlock.MySQL)
	SQLite     = Dialect(fairlock.SQLite)
)

// Package database/sql has no setting for autocommit. MySQL needs it on for the claim, and off in
// the transaction, so that statements after an ignored deadlock can be rolled back.
const (
	// savedAutocommit is the connection's original setting, which setAutocommit saves in a user
	// variable. Without the "+ 0", MariaDB would convert the setting to "ON", and "ON" to 0.
	savedAutocommit   = "CAST(COALESCE(@fairlock_autocommit, @@autocommit + 0) AS UNSIGNED)"
	setAutocommit     = "SET @fairlock_autocommit = " + savedAutocommit + ", autocommit = "
	restoreAutocommit = "SET autocommit = " + savedAutocommit + ", @fairlock_autocommit = NULL"
)

// transactionMarker is MARKER in core/session/src/fence_sql.rs. A database's error mentions it if
// the fenced transaction has ended early.
const transactionMarker = "fairlock_transaction"

// inUse is the context key with which Do detects nesting. Do marks the context of its function with
// one key for the database and one for the lock. The value is a context that ends when Do returns.
type inUse struct{ resource any }

// isInUse reports whether ctx belongs to a fenced transaction on resource that is still running.
func isInUse(ctx context.Context, resource any) bool {
	transaction, ok := ctx.Value(inUse{resource}).(context.Context)
	return ok && transaction.Err() == nil
}

// An execer is a *sql.DB, a *sql.Conn or a *sql.Tx.
type execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// Do calls fn in a fenced transaction. The first call with a lock and a db claims the lock's keys.
// Do commits if fn returns nil. It rolls back if fn fails or panics, or if ctx ends first. If ctx
// ends during the commit, Do can fail although the commit takes effect.
//
// Only the statements on the transaction are fenced. Return the error of any failed statement from
// fn. Do fails if fn commits or rolls back.
//
// The options are those of [sql.DB.BeginTx], and may be nil. The transaction locks rows of the
// fence table, so it cannot be read-only. Keep slow work outside: except in SQLite, the database
// ends a transaction that is idle for the lock's lease.
//
// If a later holder has claimed a key, Do fails with [fairlock.ErrStaleToken] without calling fn.
// The lock is then lost, which ends its context.
//
// Do fails with [fairlock.ErrInvalidArgument] for a shared lock, a permit, a released or detached
// lock, and the context of an enclosing Do with the same db or lock. See "Fenced transactions" in
// docs/semantics.md.
func (d Dialect) Do(
	ctx context.Context, db *sql.DB, lock *fairlock.Lock, options *sql.TxOptions,
	fn func(context.Context, *sql.Tx) error,
) (err error) {
	if db == nil || lock == nil || fn == nil {
		return fmt.Errorf("%w: the database, lock or function is nil", fairlock.ErrInvalidArgument)
	}
	if isInUse(ctx, db) || isInUse(ctx, lock) {
		return fmt.Errorf("%w: fenced transactions cannot be nested; use the open transaction",
			fairlock.ErrInvalidArgument)
	}

	fence, err := lock.FenceSQL(fairlock.Dialect(d))
	if err != nil {
		return err
	}
	mark, verify := fencehook.Statements(fence)

	// A failed check is explained last, after the deferred rollback and reset below. Explaining a
	// stale token marks the lock as lost, which can end ctx, and a cleanup with an ended ctx would
	// discard the connection instead of returning it to the pool.
	var checkErr error
	defer func() {
		if checkErr != nil {
			err = cmp.Or(err, d.explain(lock, checkErr))
		}
	}()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// Prefer the pool, which retries if an idle connection has been closed. MySQL needs one
	// reserved connection instead, because the fence changes settings of the connection and must
	// restore them.
	var session execer = db
	begin := db.BeginTx
	var autocommitOn, autocommitOff string
	isMySQL := fence.Reset != "" // Unlike d == MySQL, this also covers Dialect("mariadb").
	if isMySQL {
		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		defer await(ctx, func() { resetAndClose(ctx, conn, fence.Reset) })

		session = conn
		begin = conn.BeginTx
		autocommitOn = setAutocommit + "1"
		autocommitOff = setAutocommit + "0"
	}

	// The claim commits on its own, so that a rollback of fn cannot undo it.
	claimed := fencehook.Claimed(lock)
	if _, ok := claimed.Load(db); !ok {
		if err := run(ctx, session, autocommitOn, fence.Claim); err != nil {
			return d.explain(lock, err)
		}
		claimed.Store(db, true)
	}

	tx, err := begin(ctx, options)
	if err != nil {
		return err
	}
	defer await(ctx, func() {
		if err := tx.Rollback(); err != nil && !errors.Is(err, sql.ErrTxDone) {
			// The transaction may still be open, so make resetAndClose discard the connection.
			cancel()
		}
	})

	// The check fails if a later holder has claimed a key.
	checkErr = run(ctx, tx, autocommitOff, fence.Check, mark)
	if checkErr != nil {
		// Unless ctx has ended, the first deferred function replaces this with the explanation.
		return ctx.Err()
	}

	inner := context.WithValue(ctx, inUse{db}, ctx)
	inner = context.WithValue(inner, inUse{lock}, ctx)
	if err := fn(inner, tx); err != nil {
		return err
	}

	// This statement fails if the transaction has ended while fn was running.
	if err := run(ctx, tx, verify); err != nil {
		return cmp.Or(ctx.Err(), d.explain(lock, err))
	}
	return tx.Commit()
}

// run executes the statements that are not empty. Without arguments, drivers do not prepare them.
func run(ctx context.Context, session execer, statements ...string) error {
	for _, statement := range statements {
		if statement == "" {
			continue
		}
		if _, err := session.ExecContext(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// explain returns the error to report for the failure of one of the fence's statements. The core
// recognizes failures by their SQLSTATE and text, so this package need not import any driver. If
// the token is stale, explain also marks the lock as lost.
func (d Dialect) explain(lock *fairlock.Lock, err error) error {
	message := err.Error()
	var coded interface{ SQLState() string }
	if errors.As(err, &coded) {
		message = coded.SQLState() + " " + message
	} else if errors.Is(err, sql.ErrTxDone) {
		// Package sql knew that the transaction had ended, and did not ask the database. Imitate
		// the database's error to get the same explanation.
		message = transactionMarker
	}
	return fencehook.Explain(lock, string(d), message, err)
}

// resetAndClose restores the original settings of conn, and returns it to its pool. It discards
// conn instead if that fails or if ctx has ended. In the latter case the transaction may still be
// open, and restoring autocommit would commit it.
func resetAndClose(ctx context.Context, conn *sql.Conn, reset string) {
	err := ctx.Err()
	if err == nil {
		err = run(ctx, conn, reset, restoreAutocommit)
	}

	if err != nil {
		// ErrBadConn makes the pool discard the connection.
		conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	conn.Close()
}

// await runs fn on a new goroutine, and waits until it returns or ctx ends. This bounds the wait
// for an operation that takes no context, such as a driver's rollback.
func await(ctx context.Context, fn func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		fn()
	}()

	select {
	case <-done:
	case <-ctx.Done():
	}
}
