// The worker for sqlfence and the Go recipes. Its arguments are a key of stacks and the database's
// URL. ../../holders.py describes the commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"fairlock.example/fairlock"
)

// cancelDelay is how long the command cancel lets the commit run, as holders.py specifies.
const cancelDelay = 100 * time.Millisecond

// errRollback is the error with which a transaction's function asks for a rollback.
var errRollback = errors.New("rollback")

var stacks = map[string]func(address string) stack{
	"go":      func(address string) stack { return openSQL(address) },
	"go-pgx":  openPgx,
	"go-gorm": openGORM,
}

// A stack is a driver or an ORM, with one connection.
type stack interface {
	// query runs a statement in autocommit mode.
	query(statement string) (string, error)
	// transact calls fn in a fenced transaction, or in an ordinary one if lock is nil.
	transact(ctx context.Context, lock *fairlock.Lock, fn func(queryFunc) error) error
	// isStale reports whether err is about a stale token.
	isStale(err error) bool
}

// A queryFunc returns the first column of the first row, if there is one.
type queryFunc func(statement string) (string, error)

type worker struct {
	stack
	client fairlock.Client
	lock   *fairlock.Lock
	open   *transaction // Nil outside a transaction.
}

// A transaction is a call of transact that runs in its own goroutine and spans several commands.
type transaction struct {
	query    queryFunc
	cancel   context.CancelFunc
	leave    chan error // The transaction's function waits for this error, and returns it.
	finished chan error // Receives the result of transact.
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// acquire takes the arguments of the command lock: the keys, the lease and an optional mode.
func (w *worker) acquire(words []string) (token string, err error) {
	keys := strings.Split(words[0], ",")
	lease, err := time.ParseDuration(words[1] + "ms")
	if err != nil {
		return "", err
	}
	isShared := len(words) > 2

	options := []fairlock.Option{fairlock.Lease(lease)}
	if isShared {
		options = append(options, fairlock.Shared())
	}

	w.lock, err = w.client.AcquireAll(context.Background(), keys, options...)
	if err != nil {
		return "", err
	}
	return fmt.Sprint(w.lock.Token()), nil
}

// release releases the lock. It succeeds even if the lock was lost.
func (w *worker) release() error {
	err := w.lock.Release(context.Background())
	if errors.Is(err, fairlock.ErrLockLost) {
		return nil
	}
	return err
}

// begin starts a transaction, and returns once its function runs or it has failed.
func (w *worker) begin(isPlain bool) error {
	ctx, cancel := context.WithCancel(context.Background())
	t := &transaction{cancel: cancel, leave: make(chan error), finished: make(chan error, 1)}
	lock := w.lock
	if isPlain {
		lock = nil
	}

	entered := make(chan queryFunc)
	go func() {
		defer cancel()
		t.finished <- w.transact(ctx, lock, func(query queryFunc) error {
			entered <- query
			return <-t.leave
		})
	}()

	select {
	case t.query = <-entered:
		w.open = t
		return nil
	case err := <-t.finished:
		return err
	}
}

// leave makes the open transaction's function return err, and returns that transaction.
func (w *worker) leave(err error) *transaction {
	t := w.open
	w.open = nil
	t.leave <- err
	return t
}

func (w *worker) commit() error {
	t := w.leave(nil)
	return <-t.finished
}

// rollback fails unless the helper returns its function's error unchanged.
func (w *worker) rollback() error {
	t := w.leave(errRollback)
	if err := <-t.finished; err != errRollback {
		return fmt.Errorf("the helper returned %v", err)
	}
	return nil
}

// cancelCommit starts a commit, cancels its context and releases the lock. It does not wait for the
// commit, which may be blocked.
func (w *worker) cancelCommit() error {
	t := w.leave(nil)
	time.Sleep(cancelDelay)
	t.cancel()
	return w.release()
}

// waitLost waits until the lock is lost, and returns the reason.
func (w *worker) waitLost() (string, error) {
	<-w.lock.Context().Done()
	if loss, ok := errors.AsType[*fairlock.Error](w.lock.Err()); ok {
		return string(loss.Reason), nil
	}
	return "", w.lock.Err()
}

// execute runs a command, and returns the value for its answer.
func (w *worker) execute(command, argument string) (string, error) {
	switch command {
	case "lock":
		return w.acquire(strings.Fields(argument))
	case "release":
		return "", w.release()
	case "lost":
		return w.waitLost()
	case "begin":
		return "", w.begin(argument == "plain")
	case "sql":
		if w.open != nil {
			return w.open.query(argument)
		}
		return w.query(argument)
	case "commit":
		return "", w.commit()
	case "rollback":
		return "", w.rollback()
	case "cancel":
		return "", w.cancelCommit()
	}
	return "", fmt.Errorf("unknown command %q", command)
}

func main() {
	openStack := stacks[os.Args[1]]
	w := worker{stack: openStack(os.Args[2])}
	fmt.Println("ready")

	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		command, argument, _ := strings.Cut(lines.Text(), " ")
		value, err := w.execute(command, argument)
		switch {
		case err == nil:
			fmt.Println(strings.TrimSpace("ok " + value))
		case w.isStale(err):
			fmt.Println("stale", err)
		default:
			fmt.Println("error", strings.ReplaceAll(err.Error(), "\n", " "))
		}
	}
}
