// Tests what the worker's commands cannot reach. ../../test_programs.py runs it on each database.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"testing"

	"fairlock.example/examples/accounts"
	"fairlock.example/fairlock"
	"fairlock.example/fairlock/sqlfence"
)

type fixture struct {
	worker
	t *testing.T
}

// setUp acquires the keys "a" and "b" in a namespace of the test's own.
func setUp(t *testing.T) *fixture {
	f := &fixture{t: t}
	f.db, f.dialect = openDatabase(os.Getenv("DATABASE_URL"))
	t.Setenv("FAIRLOCK_NAMESPACE", t.Name()+"/")
	if _, err := f.acquire([]string{"b,a", "600000"}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		f.release()
		f.client.Close()
		f.db.Close()
	})
	return f
}

func setUpPostgreSQL(t *testing.T) *fixture {
	f := setUp(t)
	if f.dialect != sqlfence.PostgreSQL {
		t.Skip("needs PostgreSQL")
	}
	return f
}

func (f *fixture) sql(statement string) string {
	f.t.Helper()
	value, err := f.query(statement)
	if err != nil {
		f.t.Fatal(err)
	}
	return value
}

func (f *fixture) do(fn func(context.Context, *sql.Tx) error) error {
	return f.dialect.Do(f.t.Context(), f.db, f.lock, nil, fn)
}

func nothing(context.Context, *sql.Tx) error { return nil }

func TestCancellationAndPanicRollBackAndRestoreTheLimit(t *testing.T) {
	f := setUp(t)
	state := "SELECT count(*) FROM ledger"
	if f.dialect == sqlfence.MySQL {
		state = "SELECT concat(count(*), ' ', @@SESSION.wait_timeout) FROM ledger"
	}
	before := f.sql(state)
	for want, interrupt := range map[any]func(cancel func()){
		context.Canceled: func(cancel func()) { cancel() },
		"panic":          func(func()) { panic("panic") },
	} {
		got := func() (result any) {
			defer func() {
				if cause := recover(); cause != nil {
					result = cause
				}
			}()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			return f.dialect.Do(ctx, f.db, f.lock, nil, func(ctx context.Context, tx *sql.Tx) error {
				_, err := tx.ExecContext(ctx, "INSERT INTO ledger VALUES (1)")
				interrupt(cancel)
				return err
			})
		}()
		if after := f.sql(state); got != want || after != before {
			t.Errorf("got %v and %q, want %v and %q", got, after, want, before)
		}
	}
}

func TestFailedResetDiscardsTheConnection(t *testing.T) {
	f := setUp(t)
	if f.dialect != sqlfence.MySQL {
		t.Skip("needs MySQL")
	}
	before := f.sql("SELECT @@SESSION.wait_timeout")
	err := f.do(func(ctx context.Context, tx *sql.Tx) error {
		_, err := tx.ExecContext(ctx, "SET @fairlock_wait_timeout = 'invalid'")
		return err
	})
	if after := f.sql("SELECT @@SESSION.wait_timeout"); err != nil || after != before {
		t.Errorf("got %v and a limit of %s, want %s", err, after, before)
	}
}

func TestStaleTokenNamesTheKey(t *testing.T) {
	f := setUp(t)
	if err := f.do(nothing); err != nil {
		t.Fatal(err)
	}
	token, _ := f.lock.TokenFor("b")
	f.sql(fmt.Sprint("UPDATE fairlock_fence SET token = token + 1 WHERE token = ", token))
	err := f.do(nothing)
	if stale, ok := errors.AsType[*fairlock.Error](err); !ok || stale.Key != "b" {
		t.Errorf("got %#v", err)
	}
}

func TestNestedCallAndReleasedLockAreRefused(t *testing.T) {
	f := setUp(t)
	nested := f.do(func(ctx context.Context, _ *sql.Tx) error {
		return f.dialect.Do(ctx, f.db, f.lock, nil, nothing)
	})
	f.release()
	for _, err := range []error{nested, f.do(nothing)} {
		if !errors.Is(err, fairlock.ErrInvalidArgument) {
			t.Errorf("got %v", err)
		}
	}
}

func TestOptionsSetTheIsolationLevel(t *testing.T) {
	f := setUpPostgreSQL(t)
	var level string
	options := &sql.TxOptions{Isolation: sql.LevelSerializable}
	err := f.dialect.Do(t.Context(), f.db, f.lock, options, func(_ context.Context, tx *sql.Tx) error {
		return tx.QueryRow("SHOW transaction_isolation").Scan(&level)
	})
	if err != nil || level != "serializable" {
		t.Errorf("got %v and %q", err, level)
	}
}

func TestIgnoredErrorFailsTheCommit(t *testing.T) {
	err := setUpPostgreSQL(t).do(func(_ context.Context, tx *sql.Tx) error {
		tx.Exec("SELECT 1 / 0")
		return nil
	})
	if err == nil {
		t.Error("a rollback was reported as success")
	}
}

func TestAccountsExample(t *testing.T) {
	f := setUpPostgreSQL(t)
	f.sql("CREATE TEMPORARY TABLE accounts AS SELECT 1 AS id, 100 AS balance")
	double := func(balance int64) int64 { return 2 * balance }
	err := accounts.Update(t.Context(), &f.client, f.db, 1, double)
	if balance := f.sql("SELECT balance FROM accounts"); err != nil || balance != "200" {
		t.Errorf("got %v and a balance of %s", err, balance)
	}
}
