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
	autocommitOn      = setAutocommit + "1"
	autocommitOff     = setAutocommit + "0"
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
	running, ok := ctx.Value(inUse{resource}).(context.Context)
	return ok && running.Err() == nil
}

// An execer is a *sql.DB, a *sql.Conn or a *sql.Tx.
type execer interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// A session is a *sql.DB or a *sql.Conn.
type session interface {
	execer
	BeginTx(ctx context.Context, options *sql.TxOptions) (*sql.Tx, error)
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
) error {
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

	t := transaction{dialect: d, db: db, lock: lock, fence: fence, mark: mark, verify: verify}
	err = t.do(ctx, options, fn)

	// A failed check is explained only after do has cleaned up. Explaining a stale token marks the
	// lock as lost, which can end ctx, and a cleanup with an ended ctx would discard the connection
	// instead of returning it to the pool.
	if failed, ok := err.(*checkError); ok {
		explained := d.explain(lock, failed.cause)
		return cmp.Or(failed.ctxErr, explained)
	}
	return err
}

// A transaction is one call of [Dialect.Do].
type transaction struct {
	dialect Dialect
	db      *sql.DB
	lock    *fairlock.Lock
	fence   fairlock.FenceSQL
	// mark, which may be empty, runs after the check. verify runs before the commit, and fails if
	// the checked transaction has ended.
	mark, verify string
}

// A checkError is a failure of the fence's check that Do has yet to explain.
type checkError struct {
	cause error
	// ctxErr is the context's error at the time of the failure, if it had ended.
	ctxErr error
}

func (e *checkError) Error() string { return e.cause.Error() }

// do claims the keys, begins a transaction, checks the tokens, calls fn and commits. It returns a
// *checkError if the check fails.
func (t *transaction) do(
	ctx context.Context, options *sql.TxOptions, fn func(context.Context, *sql.Tx) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// Prefer the pool, which retries if an idle connection has been closed. MySQL needs one
	// reserved connection instead, because the fence changes settings of the connection and must
	// restore them.
	var s session = t.db
	if t.isMySQL() {
		conn, err := t.db.Conn(ctx)
		if err != nil {
			return err
		}
		defer await(ctx, func() { resetAndClose(ctx, conn, t.fence.Reset) })
		s = conn
	}

	if err := t.claimOnce(ctx, s); err != nil {
		return err
	}

	tx, err := s.BeginTx(ctx, options)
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
	if err := run(ctx, tx, t.onMySQL(autocommitOff), t.fence.Check, t.mark); err != nil {
		return &checkError{cause: err, ctxErr: ctx.Err()}
	}
	return t.callAndCommit(ctx, tx, fn)
}

// claimOnce claims the lock's keys, unless the lock has already claimed them in the database. The
// claim commits on its own, so that a rollback of the transaction cannot undo it.
func (t *transaction) claimOnce(ctx context.Context, s session) error {
	claimed := fencehook.Claimed(t.lock)
	if _, ok := claimed.Load(t.db); ok {
		return nil
	}

	if err := run(ctx, s, t.onMySQL(autocommitOn), t.fence.Claim); err != nil {
		return t.dialect.explain(t.lock, err)
	}
	claimed.Store(t.db, true)
	return nil
}

// callAndCommit calls fn, and commits unless fn has failed or tx has ended in the meantime.
func (t *transaction) callAndCommit(
	ctx context.Context, tx *sql.Tx, fn func(context.Context, *sql.Tx) error,
) error {
	inner := context.WithValue(ctx, inUse{t.db}, ctx)
	inner = context.WithValue(inner, inUse{t.lock}, ctx)
	if err := fn(inner, tx); err != nil {
		return err
	}

	if err := run(ctx, tx, t.verify); err != nil {
		return cmp.Or(ctx.Err(), t.dialect.explain(t.lock, err))
	}
	return tx.Commit()
}

// isMySQL is like t.dialect == MySQL, but also covers Dialect("mariadb").
func (t *transaction) isMySQL() bool { return t.fence.Reset != "" }

// onMySQL returns statement on MySQL, and otherwise an empty statement, which run skips.
func (t *transaction) onMySQL(statement string) string {
	if t.isMySQL() {
		return statement
	}
	return ""
}

// run executes the statements that are not empty. Without arguments, drivers do not prepare them.
func run(ctx context.Context, target execer, statements ...string) error {
	for _, statement := range statements {
		if statement == "" {
			continue
		}
		if _, err := target.ExecContext(ctx, statement); err != nil {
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
