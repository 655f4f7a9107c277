// Tests what the worker's commands cannot reach. ../../test_programs.py runs it on each database.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"fairlock.example/examples/accounts"
	"fairlock.example/fairlock"
	"fairlock.example/fairlock/sqlfence"
	"github.com/go-sql-driver/mysql"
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

// A lossyConn drops the packets that contain a statement, and reports each one.
type lossyConn struct {
	net.Conn
	statement string
	dropped   func()
}

func (c lossyConn) Write(packet []byte) (int, error) {
	if !bytes.Contains(packet, []byte(c.statement)) {
		return c.Conn.Write(packet)
	}
	c.dropped()
	return len(packet), nil
}

func TestCancellationEndsTheWaitForASilentServer(t *testing.T) {
	address, isMySQL := strings.CutPrefix(os.Getenv("DATABASE_URL"), "mysql://root@")
	if !isMySQL {
		t.Skip("needs MySQL")
	}
	for _, statement := range []string{"START TRANSACTION", "ROLLBACK", "SET SESSION"} {
		// The name is sent as the namespace, so it must not match.
		t.Run(strings.ToLower(statement), func(t *testing.T) {
			f := setUp(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			config := mysql.NewConfig()
			config.User = "root"
			config.Addr, config.DBName, _ = strings.Cut(address, "/")
			config.DialFunc = func(_ context.Context, _, address string) (net.Conn, error) {
				conn, err := net.Dial("tcp", address)
				if err == nil {
					t.Cleanup(func() { conn.Close() })
				}
				return lossyConn{conn, statement, cancel}, err
			}
			connector, err := mysql.NewConnector(config)
			if err != nil {
				t.Fatal(err)
			}
			fail := func(context.Context, *sql.Tx) error { return errRollback }
			finished := make(chan error, 1)
			go func() { finished <- f.dialect.Do(ctx, sql.OpenDB(connector), f.lock, nil, fail) }()
			select {
			case err := <-finished:
				if ctx.Err() == nil {
					t.Errorf("got %v before the statement was sent", err)
				}
			case <-time.After(5 * time.Second):
				t.Error("Do ignored its context")
			}
		})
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
