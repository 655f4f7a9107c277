// Package sqlfence runs [database/sql] transactions that a former holder of a lock cannot commit
// once a later holder has claimed the key.
//
// Create the table fairlock_fence in a migration; docs/fencing.md has the statement. Then run every
// read and write of the protected data through [Dialect.Do]:
//
//	err := sqlfence.PostgreSQL.Do(ctx, db, lock, nil, func(ctx context.Context, tx *sql.Tx) error {
//		return save(ctx, tx, invoice)
//	})
package sqlfence

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/internal/fencehook"
)

const maxIdle = 24 * time.Hour

// inTransaction is the key that marks the context of a fenced transaction on db.
type inTransaction struct{ db *sql.DB }

// Do claims the keys of lock, and then calls fn in a transaction. It commits if fn returns nil. It
// rolls back if fn fails or panics, or if ctx ends first. Return the error of any failed statement
// from fn, and neither commit nor roll back there.
//
// The options are those of [sql.DB.BeginTx], and may be nil. The transaction locks rows of the
// fence table, so it cannot be read-only. Keep slow work outside: except in SQLite, the database
// ends a transaction that is idle for the lock's lease.
//
// If a later holder has claimed a key, Do fails with [fairlock.ErrStaleToken] and commits nothing.
// It fails with [fairlock.ErrInvalidArgument] for a shared lock, a permit, a released or detached
// lock, and the context of an enclosing Do on db. See "Fenced transactions" in docs/semantics.md.
func (d *Dialect) Do(
	ctx context.Context, db *sql.DB, lock *fairlock.Lock, options *sql.TxOptions,
	fn func(context.Context, *sql.Tx) error,
) error {
	if db == nil || lock == nil || fn == nil {
		return fmt.Errorf("%w: the database, lock or function is nil", fairlock.ErrInvalidArgument)
	}
	if ctx.Value(inTransaction{db}) != nil {
		return fmt.Errorf("%w: fenced transactions cannot be nested; use the open transaction",
			fairlock.ErrInvalidArgument)
	}
	rows, lease, err := fencehook.Rows(lock)
	if err != nil {
		return err
	}

	// The claim commits on its own, so that a rollback of fn cannot undo it.
	err = d.transact(ctx, db, d.claimOptions, lease, func(tx *sql.Tx) error {
		for _, row := range rows {
			if _, err := tx.ExecContext(ctx, d.claim, row.Name, row.Token); err != nil {
				return d.explain(err)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	check := func(tx *sql.Tx) error {
		for i, row := range rows {
			err := tx.QueryRowContext(ctx, d.check, row.Name, row.Token).Scan(new(int64))
			if errors.Is(err, sql.ErrNoRows) {
				return fencehook.StaleToken(lock.Keys()[i], row.Token)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
	return d.transact(ctx, db, options, lease, func(tx *sql.Tx) error {
		if err := check(tx); err != nil {
			return err
		}
		if err := fn(context.WithValue(ctx, inTransaction{db}, true), tx); err != nil {
			return err
		}
		// If fn has ignored a deadlock, MySQL has unlocked the rows and begun another transaction.
		return check(tx)
	})
}

// transact runs fn in a transaction that may be idle for at most lease.
func (d *Dialect) transact(
	ctx context.Context, db *sql.DB, options *sql.TxOptions, lease time.Duration,
	fn func(*sql.Tx) error,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	begin := db.BeginTx
	if d.reset != "" {
		conn, err := db.Conn(ctx)
		if err != nil {
			return err
		}
		begin = conn.BeginTx
		defer await(ctx, func() { d.resetAndClose(ctx, conn) })
	}
	tx, err := begin(ctx, options)
	if err != nil {
		return err
	}
	defer await(ctx, func() {
		if err := tx.Rollback(); err != nil && !errors.Is(err, sql.ErrTxDone) {
			cancel() // Prevents the reset.
		}
	})

	if d.limit != "" {
		seconds := int64((min(lease, maxIdle) + time.Second - 1) / time.Second)
		if _, err := tx.ExecContext(ctx, d.limit, d.limitArgument(seconds)); err != nil {
			return err
		}
	}
	if err := fn(tx); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return tx.Commit()
}

// resetAndClose returns conn to its pool with the original settings, or else discards it. Once ctx
// has ended, the transaction may still be open, and restoring autocommit would commit it.
func (d *Dialect) resetAndClose(ctx context.Context, conn *sql.Conn) {
	err := ctx.Err()
	if err == nil {
		_, err = conn.ExecContext(ctx, d.reset)
	}
	if err != nil {
		conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	conn.Close()
}

// await runs fn, and waits until it returns or ctx ends. A driver's rollback takes no context.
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
