// The worker for sqlfence. ../../holders.py describes the commands.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net/url"
	"os"
	"strings"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/sqlfence"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/lib/pq"
)

var errRollback = errors.New("rollback")

type worker struct {
	client  fairlock.Client
	db      *sql.DB
	dialect *sqlfence.Dialect
	lock    *fairlock.Lock
	open    *transaction
}

// A transaction is a call of the helper whose function waits for a value from leave.
type transaction struct {
	tx       *sql.Tx
	cancel   context.CancelFunc
	leave    chan error
	finished chan error
}

func openDatabase(address string) (db *sql.DB, dialect *sqlfence.Dialect) {
	u, err := url.Parse(address)
	if err != nil {
		log.Fatal(err)
	}
	driver, source, dialect := "postgres", address+"?sslmode=disable", sqlfence.PostgreSQL
	switch u.Scheme {
	case "mysql":
		driver, dialect = "mysql", sqlfence.MySQL
		source = fmt.Sprintf("%s@tcp(%s)%s", u.User, u.Host, u.Path)
	case "sqlite":
		driver, source, dialect = "sqlite3", u.Path+"?_busy_timeout=60000", sqlfence.SQLite
	}
	if db, err = sql.Open(driver, source); err != nil {
		log.Fatal(err)
	}
	db.SetMaxOpenConns(1)
	return db, dialect
}

func (w *worker) acquire(words []string) (token string, err error) {
	lease, err := time.ParseDuration(words[1] + "ms")
	if err != nil {
		return "", err
	}
	options := []fairlock.Option{fairlock.Lease(lease)}
	if len(words) > 2 {
		options = append(options, fairlock.Shared())
	}
	w.lock, err = w.client.AcquireAll(context.Background(), strings.Split(words[0], ","), options...)
	if err != nil {
		return "", err
	}
	return fmt.Sprint(w.lock.Token()), nil
}

func (w *worker) release() error {
	if err := w.lock.Release(context.Background()); !errors.Is(err, fairlock.ErrLockLost) {
		return err
	}
	return nil
}

func (w *worker) plain(ctx context.Context, fn func(context.Context, *sql.Tx) error) error {
	tx, err := w.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := fn(ctx, tx); err != nil {
		return err
	}
	return tx.Commit()
}

func (w *worker) begin(isPlain bool) error {
	ctx, cancel := context.WithCancel(context.Background())
	t := &transaction{cancel: cancel, leave: make(chan error), finished: make(chan error, 1)}
	entered := make(chan *sql.Tx)
	fn := func(_ context.Context, tx *sql.Tx) error {
		entered <- tx
		return <-t.leave
	}
	go func() {
		defer cancel()
		if isPlain {
			t.finished <- w.plain(ctx, fn)
		} else {
			t.finished <- w.dialect.Do(ctx, w.db, w.lock, nil, fn)
		}
	}()
	select {
	case t.tx = <-entered:
		w.open = t
		return nil
	case err := <-t.finished:
		return err
	}
}

func (w *worker) leave(err error) *transaction {
	t := w.open
	w.open = nil
	t.leave <- err
	return t
}

func (w *worker) query(statement string) (value string, err error) {
	queryRow := w.db.QueryRow
	if w.open != nil {
		queryRow = w.open.tx.QueryRow
	}
	if err := queryRow(statement).Scan(&value); err != sql.ErrNoRows {
		return value, err
	}
	return "", nil
}

func (w *worker) execute(command, argument string) (string, error) {
	switch command {
	case "lock":
		return w.acquire(strings.Fields(argument))
	case "release":
		return "", w.release()
	case "begin":
		return "", w.begin(argument == "plain")
	case "sql":
		return w.query(argument)
	case "commit":
		return "", <-w.leave(nil).finished
	case "rollback":
		if err := <-w.leave(errRollback).finished; err != errRollback {
			return "", fmt.Errorf("the helper returned %v", err)
		}
		return "", nil
	case "cancel":
		t := w.leave(nil)
		time.Sleep(100 * time.Millisecond)
		t.cancel()
		return "", w.release()
	}
	return "", fmt.Errorf("unknown command %q", command)
}

func main() {
	var w worker
	w.db, w.dialect = openDatabase(os.Args[len(os.Args)-1])
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		command, argument, _ := strings.Cut(lines.Text(), " ")
		switch value, err := w.execute(command, argument); {
		case errors.Is(err, fairlock.ErrStaleToken):
			fmt.Println("stale")
		case err != nil:
			fmt.Println("error", strings.ReplaceAll(err.Error(), "\n", " "))
		default:
			fmt.Println(strings.TrimSpace("ok " + value))
		}
	}
}
