// Elects a leader. The other candidates wait, and take over in the order of their campaigns.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease. A
// leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"fairlock.example/fairlock"
)

func runCandidate(ctx context.Context, name string, duration time.Duration, onElected func()) {
	var client fairlock.Client
	defer client.Close()

	lead := func(ctx context.Context, _ *fairlock.Lock) error {
		fmt.Println(name, "is the leader")
		onElected()
		select {
		case <-time.After(duration): // The leader's work.
		case <-ctx.Done(): // The lock was lost, or the process is stopping.
		}
		fmt.Println(name, "steps down")
		return nil
	}
	for {
		// If the leader crashes, the next candidate takes over when the lease expires.
		err := client.Election("leader").Lead(ctx, name, lead, fairlock.Lease(10*time.Second))
		if errors.Is(err, fairlock.ErrLockLost) {
			continue // Campaign again.
		}
		if err != nil && ctx.Err() == nil {
			log.Fatal(err)
		}
		return
	}
}

func main() {
	// By default a signal kills the process, which leaves no leader until the lease expires.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	// Let alpha win, so that the output is deterministic.
	var beta sync.WaitGroup
	runCandidate(ctx, "alpha", 250*time.Millisecond, sync.OnceFunc(func() {
		beta.Go(func() { runCandidate(ctx, "beta", 50*time.Millisecond, func() {}) })
	}))
	beta.Wait()
}
