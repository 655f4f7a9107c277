// The stack for package sqlfence, on database/sql.

package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/url"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/sqlfence"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/lib/pq"
)

// sqliteTimeoutMs is how long SQLite waits for another connection's lock. It is generous, for a
// loaded machine.
const sqliteTimeoutMs = "60000"

type sqlStack struct {
	db      *sql.DB
	dialect sqlfence.Dialect
}

// openSQL opens a pool of one connection to the database at a URL.
func openSQL(address string) sqlStack {
	open := func(driver, source string, dialect sqlfence.Dialect) sqlStack {
		db := must(sql.Open(driver, source))
		db.SetMaxOpenConns(1)
		return sqlStack{db: db, dialect: dialect}
	}

	u := must(url.Parse(address))
	switch u.Scheme {
	case "mysql":
		return open("mysql", fmt.Sprintf("%s@tcp(%s)%s", u.User, u.Host, u.Path), sqlfence.MySQL)
	case "sqlite":
		return open("sqlite3", u.Path+"?_busy_timeout="+sqliteTimeoutMs, sqlfence.SQLite)
	default:
		return open("postgres", address+"?sslmode=disable", sqlfence.PostgreSQL)
	}
}

// scan returns the first column of a row, or the empty string if there is no row.
func scan(row interface{ Scan(...any) error }) (string, error) {
	var value string
	err := row.Scan(&value)
	if errors.Is(err, sql.ErrNoRows) {
		return "", nil
	}
	return value, err
}

func (s sqlStack) query(statement string) (string, error) { return scan(s.db.QueryRow(statement)) }

func (s sqlStack) transact(ctx context.Context, lock *fairlock.Lock, fn func(queryFunc) error) error {
	body := func(_ context.Context, tx *sql.Tx) error {
		return fn(func(statement string) (string, error) { return scan(tx.QueryRow(statement)) })
	}
	if lock != nil {
		return s.dialect.Do(ctx, s.db, lock, nil, body)
	}

	tx, err := s.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := body(ctx, tx); err != nil {
		return err
	}
	return tx.Commit()
}

func (sqlStack) isStale(err error) bool { return errors.Is(err, fairlock.ErrStaleToken) }
