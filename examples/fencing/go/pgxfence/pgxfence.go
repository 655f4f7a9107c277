// Package pgxfence runs fenced transactions with pgx.
package pgxfence

import (
	"context"

	"fairlock.example/fairlock"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Fenced runs fn in a transaction. Once a later holder has claimed the key, it fails with an error
// that contains "stale fencing token". Only tx is fenced, not the pool.
type Fenced func(ctx context.Context, fn func(tx pgx.Tx) error) error

// Claim claims the lock's keys. Call it once after the acquire:
//
//	fenced, err := pgxfence.Claim(ctx, pool, lock)
//	...
//	err = fenced(ctx, func(tx pgx.Tx) error { return save(ctx, tx, invoice) })
func Claim(ctx context.Context, pool *pgxpool.Pool, lock *fairlock.Lock) (Fenced, error) {
	fence, err := lock.FenceSQL(fairlock.PostgreSQL)
	if err != nil {
		return nil, err
	}
	// Without arguments, Exec does not prepare the statement.
	if _, err := pool.Exec(ctx, fence.Claim); err != nil {
		return nil, err
	}
	return func(ctx context.Context, fn func(pgx.Tx) error) error {
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, fence.Check); err != nil {
				return err
			}
			return fn(tx)
		})
	}, nil
}
