// Tests fenced transactions in Go, where the worker's commands cannot reach: contexts, options,
// errors and connection state in package sqlfence, and the GORM and accounts examples.
// ../../test_programs.py runs these tests on each database.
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
	"fairlock.example/examples/fencing/gormfence"
	"fairlock.example/fairlock"
	"fairlock.example/fairlock/sqlfence"
	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
)

const (
	// longLeaseMs outlasts any test.
	longLeaseMs = "600000"
	// hangTimeout only ends a wait that would otherwise last forever.
	hangTimeout = 5 * time.Second
)

// A fixture is a worker that holds a lock. Its pool has one connection, so all statements share
// the same settings and temporary tables.
type fixture struct {
	worker
	db      *sql.DB
	dialect sqlfence.Dialect
	t       *testing.T
}

// setUp acquires the keys "a" and "b" in a namespace of the test's own.
func setUp(t *testing.T) *fixture {
	s := openSQL(os.Getenv("DATABASE_URL"))
	f := &fixture{worker: worker{stack: s}, db: s.db, dialect: s.dialect, t: t}
	t.Setenv("FAIRLOCK_NAMESPACE", t.Name()+"/")
	if _, err := f.acquire([]string{"b,a", longLeaseMs}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		f.release()
		f.client.Close()
		f.db.Close()
	})
	return f
}

// setUpOnly is like setUp, but skips the test on databases of other dialects.
func setUpOnly(t *testing.T, dialect sqlfence.Dialect) *fixture {
	f := setUp(t)
	if f.dialect != dialect {
		t.Skip("needs", dialect)
	}
	return f
}

// sql runs a statement outside a transaction, and fails the test on an error.
func (f *fixture) sql(statement string) string {
	f.t.Helper()
	value, err := f.query(statement)
	if err != nil {
		f.t.Fatal(err)
	}
	return value
}

// do calls fn in a transaction that is fenced with the fixture's lock.
func (f *fixture) do(fn func(context.Context, *sql.Tx) error) error {
	return f.dialect.Do(f.t.Context(), f.db, f.lock, nil, fn)
}

func nothing(context.Context, *sql.Tx) error { return nil }

// errorOrPanic returns the error of fn, or the value with which it panics.
func errorOrPanic(fn func() error) (result any) {
	defer func() {
		if cause := recover(); cause != nil {
			result = cause
		}
	}()
	return fn()
}

func TestCancellationAndPanicRollBackAndRestoreTheLimit(t *testing.T) {
	f := setUp(t)
	state := "SELECT count(*) FROM ledger"
	if f.dialect == sqlfence.MySQL {
		// Only on MySQL does the idle limit outlast the transaction, so that Do must restore it.
		// The limit is the lease, which is shorter than the server's default of 8 hours.
		state = "SELECT concat(count(*), ' ', @@SESSION.wait_timeout) FROM ledger"
	}
	before := f.sql(state)

	tests := []struct {
		name      string
		interrupt func(cancel func())
		want      any
	}{
		{name: "cancellation", interrupt: func(cancel func()) { cancel() }, want: context.Canceled},
		{name: "panic", interrupt: func(func()) { panic("failure") }, want: "failure"},
	}
	for _, test := range tests {
		ctx, cancel := context.WithCancel(t.Context())
		insertAndInterrupt := func(ctx context.Context, tx *sql.Tx) error {
			_, err := tx.ExecContext(ctx, "INSERT INTO ledger VALUES (1)")
			test.interrupt(cancel)
			return err
		}

		got := errorOrPanic(func() error {
			return f.dialect.Do(ctx, f.db, f.lock, nil, insertAndInterrupt)
		})
		cancel()

		if got != test.want {
			t.Errorf("%s: got %v, want %v", test.name, got, test.want)
		}
		if after := f.sql(state); after != before {
			t.Errorf("%s: the state is %q, want %q", test.name, after, before)
		}
	}
}

func TestFailedResetDiscardsTheConnection(t *testing.T) {
	f := setUpOnly(t, sqlfence.MySQL)
	err := f.do(func(ctx context.Context, tx *sql.Tx) error {
		// The helper restores autocommit from this variable, and 7 is not a valid value.
		_, err := tx.ExecContext(ctx, "SET @fairlock_autocommit = 7")
		return err
	})
	if err != nil {
		t.Error(err)
	}

	// The failed reset left autocommit off, so it is on only if the connection was replaced.
	if autocommit := f.sql("SELECT @@autocommit"); autocommit != "1" {
		t.Errorf("autocommit is %s, want 1", autocommit)
	}
}

func TestClaimCommitsOnAConnectionWithoutAutocommit(t *testing.T) {
	f := setUpOnly(t, sqlfence.MySQL)
	f.sql("SET autocommit = 0")

	// MySQL refuses to set the level while a claim is uncommitted.
	options := &sql.TxOptions{Isolation: sql.LevelReadCommitted}
	if err := f.dialect.Do(t.Context(), f.db, f.lock, options, nothing); err != nil {
		t.Error(err)
	}

	// Do turned autocommit on for the claim, and has restored the connection's own setting.
	if autocommit := f.sql("SELECT @@autocommit"); autocommit != "0" {
		t.Errorf("autocommit is %s, want 0", autocommit)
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

// openLossy opens the MySQL database at HOST:PORT/NAME through a lossyConn.
func openLossy(t *testing.T, address, statement string, dropped func()) *sql.DB {
	config := mysql.NewConfig()
	config.User = "root"
	config.Addr, config.DBName, _ = strings.Cut(address, "/")
	config.DialFunc = func(_ context.Context, _, address string) (net.Conn, error) {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			return nil, err
		}
		t.Cleanup(func() { conn.Close() })
		return lossyConn{Conn: conn, statement: statement, dropped: dropped}, nil
	}

	connector, err := mysql.NewConnector(config)
	if err != nil {
		t.Fatal(err)
	}
	return sql.OpenDB(connector)
}

func TestCancellationEndsTheWaitForASilentServer(t *testing.T) {
	address, isMySQL := strings.CutPrefix(os.Getenv("DATABASE_URL"), "mysql://root@")
	if !isMySQL {
		t.Skip("needs MySQL")
	}

	tests := []struct {
		name       string
		unanswered string // Text from the statement that gets no reply.
		want       error
	}{
		{name: "begin", unanswered: "START TRANSACTION", want: context.Canceled},
		{name: "check", unanswered: "SET SESSION", want: context.Canceled},
		// The function has already failed, so its error takes precedence.
		{name: "rollback", unanswered: "ROLLBACK", want: errRollback},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			f := setUp(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			// Dropping the statement also cancels the context.
			db := openLossy(t, address, test.unanswered, cancel)
			fail := func(context.Context, *sql.Tx) error { return errRollback }
			finished := make(chan error, 1)
			go func() { finished <- f.dialect.Do(ctx, db, f.lock, nil, fail) }()

			select {
			case err := <-finished:
				if ctx.Err() == nil {
					t.Errorf("got %v before the statement was sent", err)
				}
				if !errors.Is(err, test.want) {
					t.Errorf("got %v, want %v", err, test.want)
				}
			case <-time.After(hangTimeout):
				t.Error("Do ignored its context")
			}
		})
	}
}

func TestStaleTokenEndsALeadershipAndKeepsTheConnection(t *testing.T) {
	f := setUp(t)
	f.sql("CREATE TEMPORARY TABLE same_connection (id integer)")
	lead := func(ctx context.Context, lock *fairlock.Lock) error {
		if err := f.dialect.Do(ctx, f.db, lock, nil, nothing); err != nil {
			t.Fatal(err)
		}

		// Imitate a later holder, which makes the second transaction stale.
		f.sql(fmt.Sprint("UPDATE fairlock_fence SET token = token + 1 WHERE token = ", lock.Token()))
		return f.dialect.Do(ctx, f.db, lock, nil, nothing)
	}

	err := f.client.Election("leader").Lead(t.Context(), "name", lead)
	if !errors.Is(err, fairlock.ErrStaleToken) || !errors.Is(err, fairlock.ErrLockLost) {
		t.Errorf("got %v, want a stale token and a loss", err)
	}

	// Only the original connection has the temporary table.
	f.sql("SELECT count(*) FROM same_connection")
}

func TestStaleTokenNamesTheKey(t *testing.T) {
	f := setUp(t)
	if err := f.do(nothing); err != nil {
		t.Fatal(err)
	}

	// Imitate a later holder of only the second key.
	token, _ := f.lock.TokenFor("b")
	f.sql(fmt.Sprint("UPDATE fairlock_fence SET token = token + 1 WHERE token = ", token))

	err := f.do(nothing)
	if !errors.Is(err, fairlock.ErrStaleToken) {
		t.Fatalf("got %v, want a stale token", err)
	}
	if stale, ok := errors.AsType[*fairlock.Error](err); !ok || stale.Key != "b" {
		t.Errorf("got %#v, want an error for the key b", err)
	}
}

func TestNestedCallAndReleasedLockAreRefused(t *testing.T) {
	f := setUp(t)
	otherDB := openSQL(os.Getenv("DATABASE_URL")).db
	defer otherDB.Close()
	otherLock := must(f.client.Acquire(t.Context(), "c"))
	defer otherLock.Release(t.Context())

	nest := func(db *sql.DB, lock *fairlock.Lock) error {
		return f.do(func(ctx context.Context, _ *sql.Tx) error {
			return f.dialect.Do(ctx, db, lock, nil, nothing)
		})
	}

	// Sharing either the database or the lock with the enclosing call counts as nesting.
	sameDB := nest(f.db, otherLock)
	sameLock := nest(otherDB, f.lock)

	f.release()
	released := f.do(nothing)

	results := map[string]error{"same database": sameDB, "same lock": sameLock, "released": released}
	for name, err := range results {
		if !errors.Is(err, fairlock.ErrInvalidArgument) {
			t.Errorf("%s: got %v, want an invalid argument", name, err)
		}
	}
}

func TestContextThatOutlivesItsTransactionIsNotNested(t *testing.T) {
	f := setUp(t)
	var later context.Context
	err := f.do(func(ctx context.Context, _ *sql.Tx) error {
		later = context.WithoutCancel(ctx)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	// The context still has the values with which Do detects nesting, but that call has returned.
	if err := f.dialect.Do(later, f.db, f.lock, nil, nothing); err != nil {
		t.Error(err)
	}
}

func TestCommitOrRollbackInTheFunctionIsAnError(t *testing.T) {
	f := setUp(t)
	for _, end := range []func(*sql.Tx) error{(*sql.Tx).Commit, (*sql.Tx).Rollback} {
		err := f.do(func(_ context.Context, tx *sql.Tx) error { return end(tx) })
		if !errors.Is(err, sql.ErrTxDone) || !strings.Contains(err.Error(), "ended early") {
			t.Errorf("got %v, want an error about the early end", err)
		}
	}
}

// newSchema creates a schema, and returns the URL for connections that use it.
func (f *fixture) newSchema(name string) (address string) {
	f.sql("CREATE SCHEMA " + name)
	f.t.Cleanup(func() { f.sql("DROP SCHEMA " + name + " CASCADE") })
	return os.Getenv("DATABASE_URL") + "?search_path=" + name
}

func TestEachDatabaseIsClaimedWithoutPreparing(t *testing.T) {
	f := setUpOnly(t, sqlfence.PostgreSQL)
	address := f.newSchema("other")
	other := must(sql.Open("pgx", address))
	defer other.Close()
	other.SetMaxOpenConns(1) // Prepared statements are visible only on their own connection.
	fence := must(f.lock.FenceSQL(fairlock.PostgreSQL))
	must(other.Exec(fence.Table))

	// The second table is empty, so its check passes only after a claim of its own.
	for _, db := range []*sql.DB{f.db, other} {
		if err := f.dialect.Do(t.Context(), db, f.lock, nil, nothing); err != nil {
			t.Fatal(err)
		}
	}

	// The brackets keep this query from matching its own text.
	query := "SELECT statement FROM pg_prepared_statements WHERE statement ~ 'fairlock[_]fence'"
	if statement := must(scan(other.QueryRow(query))); statement != "" {
		t.Errorf("pgx has prepared %s", statement)
	}
}

func TestGORMModelMatchesTheTable(t *testing.T) {
	f := setUpOnly(t, sqlfence.PostgreSQL)
	address := f.newSchema("models")
	db := must(gorm.Open(postgres.Open(address)))
	defer must(db.DB()).Close()
	if err := db.AutoMigrate(&gormfence.FairlockFence{}); err != nil {
		t.Fatal(err)
	}

	columns := `SELECT string_agg(concat_ws(' ', column_name, data_type, is_nullable, column_default),
		', ' ORDER BY column_name) FROM information_schema.columns
		WHERE table_name = 'fairlock_fence' AND table_schema = `
	got := f.sql(columns + "'models'")
	want := f.sql(columns + "'public'")
	if got != want {
		t.Errorf("got %s, want %s", got, want)
	}

	// The claim needs the primary key. Unlike the worker, this test runs without PrepareStmt.
	fenced, err := gormfence.Claim(t.Context(), db, f.lock)
	if err != nil {
		t.Fatal(err)
	}
	if err := fenced(t.Context(), func(*gorm.DB) error { return nil }); err != nil {
		t.Error(err)
	}
}

func TestOptionsSetTheIsolationLevel(t *testing.T) {
	f := setUpOnly(t, sqlfence.PostgreSQL)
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
	f := setUpOnly(t, sqlfence.PostgreSQL)
	err := f.do(func(_ context.Context, tx *sql.Tx) error {
		tx.Exec("SELECT 1 / 0") // Aborts the transaction.
		return nil
	})

	const inFailedTransaction = "25P02"
	var coded interface{ SQLState() string }
	if !errors.As(err, &coded) || coded.SQLState() != inFailedTransaction {
		t.Errorf("got %v, want SQLSTATE %s", err, inFailedTransaction)
	}
}

func TestAccountsExampleReportsWhetherItCommitted(t *testing.T) {
	f := setUpOnly(t, sqlfence.PostgreSQL)
	const id = 1
	f.sql(fmt.Sprintf("CREATE TEMPORARY TABLE accounts AS SELECT %d AS id, 100 AS balance", id))

	key := fmt.Sprintf("account:%d", id) // The key that accounts.Update locks.
	loseLock := func() { must(f.client.ForceRelease(t.Context(), key)) }
	overtake := func() { f.sql("UPDATE fairlock_fence SET token = token + 1") }

	// Each step tries to double the balance, and does something else between its read and write.
	for _, step := range []struct {
		meanwhile func()
		err       error
		balance   string
	}{
		{meanwhile: func() {}, balance: "200"},
		// Losing the lock does not prevent the commit. Only a higher token does.
		{meanwhile: loseLock, balance: "400"},
		{meanwhile: overtake, err: fairlock.ErrStaleToken, balance: "400"},
	} {
		err := accounts.Update(t.Context(), &f.client, f.db, id, func(balance int64) int64 {
			step.meanwhile()
			return 2 * balance
		})
		balance := f.sql("SELECT balance FROM accounts")
		if !errors.Is(err, step.err) || balance != step.balance {
			t.Errorf("got %v and %s, want %v and %s", err, balance, step.err, step.balance)
		}
	}
}
