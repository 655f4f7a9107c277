// One candidate in an election. Run it with different names in two terminals, and stop the leader
// with Ctrl+C: the other candidate takes over.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease.
// A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"fairlock.example/fairlock"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: leader_election NAME")
	}
	name := os.Args[1]
	// By default a signal kills the process, which leaves no leader until the lease expires.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var client fairlock.Client
	defer client.Close()

	lead := func(ctx context.Context, _ *fairlock.Lock) error {
		fmt.Println(name, "is the leader")
		<-ctx.Done() // Work until the lock is lost or the process is stopping.
		fmt.Println(name, "steps down")
		return nil
	}
	fmt.Println(name, "is a candidate")
	for {
		// If the leader crashes, the next candidate takes over when the lease expires.
		err := client.Election("leader").Lead(ctx, name, lead, fairlock.Lease(10*time.Second))
		if errors.Is(err, fairlock.ErrLockLost) || errors.Is(err, fairlock.ErrStaleToken) {
			time.Sleep(time.Second) // During a partition, the next token can be stale too.
			continue
		}
		if err != nil && ctx.Err() == nil {
			log.Fatal(err)
		}
		return
	}
}
