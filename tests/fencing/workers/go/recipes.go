// The stacks for the recipes in examples/fencing/go.

package main

import (
	"context"
	"strings"

	"fairlock.example/examples/fencing/gormfence"
	"fairlock.example/examples/fencing/pgxfence"
	"fairlock.example/fairlock"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// A recipe remembers the last lock that was claimed, and the function that runs its transactions.
type recipe[Fenced any] struct {
	lock   *fairlock.Lock
	fenced Fenced
}

// claimOnce sets r.fenced to the result of claim, unless lock has already been claimed.
func (r *recipe[Fenced]) claimOnce(lock *fairlock.Lock, claim func() (Fenced, error)) error {
	if lock == r.lock {
		return nil
	}

	fenced, err := claim()
	if err != nil {
		return err
	}
	r.lock = lock
	r.fenced = fenced
	return nil
}

// isStale matches the text, because a recipe passes on the database's own error.
func (*recipe[Fenced]) isStale(err error) bool {
	return strings.Contains(err.Error(), "stale fencing token")
}

type pgxStack struct {
	recipe[pgxfence.Fenced]
	pool *pgxpool.Pool
}

func openPgx(address string) stack {
	return &pgxStack{pool: must(pgxpool.New(context.Background(), address+"?pool_max_conns=1"))}
}

func (s *pgxStack) query(statement string) (string, error) {
	return scan(s.pool.QueryRow(context.Background(), statement))
}

func (s *pgxStack) transact(ctx context.Context, lock *fairlock.Lock, fn func(queryFunc) error) error {
	body := func(tx pgx.Tx) error {
		return fn(func(statement string) (string, error) { return scan(tx.QueryRow(ctx, statement)) })
	}
	if lock == nil {
		return pgx.BeginFunc(ctx, s.pool, body)
	}

	claim := func() (pgxfence.Fenced, error) { return pgxfence.Claim(ctx, s.pool, lock) }
	if err := s.claimOnce(lock, claim); err != nil {
		return err
	}
	return s.fenced(ctx, body)
}

type gormStack struct {
	recipe[gormfence.Fenced]
	db *gorm.DB
}

func openGORM(address string) stack {
	// With PrepareStmt, GORM caches every statement, which the recipe must avoid for the fence's.
	config := &gorm.Config{PrepareStmt: true, Logger: logger.Discard}
	db := must(gorm.Open(postgres.Open(address), config))
	must(db.DB()).SetMaxOpenConns(1)
	return &gormStack{db: db}
}

func gormQuery(db *gorm.DB, statement string) (value string, err error) {
	err = db.Raw(statement).Scan(&value).Error
	return value, err
}

func (s *gormStack) query(statement string) (string, error) { return gormQuery(s.db, statement) }

func (s *gormStack) transact(ctx context.Context, lock *fairlock.Lock, fn func(queryFunc) error) error {
	body := func(tx *gorm.DB) error {
		return fn(func(statement string) (string, error) { return gormQuery(tx, statement) })
	}
	if lock == nil {
		return s.db.WithContext(ctx).Transaction(body)
	}

	claim := func() (gormfence.Fenced, error) { return gormfence.Claim(ctx, s.db, lock) }
	if err := s.claimOnce(lock, claim); err != nil {
		return err
	}
	return s.fenced(ctx, body)
}
