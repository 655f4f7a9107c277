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

type sqlStack struct {
	db      *sql.DB
	dialect sqlfence.Dialect
}

func openSQL(address string) sqlStack {
	u := must(url.Parse(address))
	driver, source, dialect := "postgres", address+"?sslmode=disable", sqlfence.PostgreSQL
	switch u.Scheme {
	case "mysql":
		driver, dialect = "mysql", sqlfence.MySQL
		source = fmt.Sprintf("%s@tcp(%s)%s", u.User, u.Host, u.Path)
	case "sqlite":
		driver, source, dialect = "sqlite3", u.Path+"?_busy_timeout=60000", sqlfence.SQLite
	}
	db := must(sql.Open(driver, source))
	db.SetMaxOpenConns(1)
	return sqlStack{db, dialect}
}

// scan returns the first column of a row, or the empty string if there is no row.
func scan(row interface{ Scan(...any) error }) (value string, err error) {
	if err := row.Scan(&value); !errors.Is(err, sql.ErrNoRows) {
		return value, err
	}
	return "", nil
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
