// Package accounts updates a balance in two fenced transactions. Its tables are those of
// examples/recipes/accounts.sql.
package accounts

import (
	"context"
	"database/sql"
	"fmt"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/sqlfence"
)

// Update replaces the balance of an account with the result of calculate, which may be slow.
func Update(
	ctx context.Context, client *fairlock.Client, db *sql.DB, id int64,
	calculate func(balance int64) int64,
) error {
	committed := false
	key := fmt.Sprintf("account:%d", id)
	err := client.Do(ctx, key, func(ctx context.Context, lock *fairlock.Lock) error {
		var balance int64
		err := sqlfence.PostgreSQL.Do(ctx, db, lock, nil, func(ctx context.Context, tx *sql.Tx) error {
			row := tx.QueryRowContext(ctx, "SELECT balance FROM accounts WHERE id = $1", id)
			return row.Scan(&balance)
		})
		if err != nil {
			return err
		}
		balance = calculate(balance) // Slow work holds no database connection.

		// A lost lock ends ctx, which could interrupt the commit and leave its outcome unknown.
		ctx = context.WithoutCancel(ctx)
		// Fails with fairlock.ErrStaleToken if a later holder has claimed the key.
		err = sqlfence.PostgreSQL.Do(ctx, db, lock, nil, func(ctx context.Context, tx *sql.Tx) error {
			_, err := tx.ExecContext(ctx, "UPDATE accounts SET balance = $1 WHERE id = $2", balance, id)
			return err
		})
		committed = err == nil
		return err
	})
	if committed {
		return nil // A fenced write is valid even if the lock was lost.
	}
	return err
}
