// The Go driver. See ../test_busy.py for the workloads.
package main

import (
	"context"
	"crypto/sha256"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"fairlock.example/fairlock"
)

const (
	goroutines = 100
	pairs      = 30_000
	pairLease  = time.Hour
)

func spin(duration time.Duration) {
	var group sync.WaitGroup
	end := time.Now().Add(duration)
	for range goroutines {
		group.Go(func() {
			var sum [sha256.Size]byte
			for time.Now().Before(end) {
				sum = sha256.Sum256(sum[:])
			}
		})
	}
	group.Wait()
}

func burst(ctx context.Context, client *fairlock.Client) {
	var group sync.WaitGroup
	nothing := func(context.Context, *fairlock.Lock) error { return nil }
	for key := range pairs {
		group.Go(func() {
			check(client.Do(ctx, strconv.Itoa(key), nothing, fairlock.Lease(pairLease)))
		})
	}
	group.Wait()
}

func main() {
	workload := os.Args[1]
	lease, err := time.ParseDuration(os.Args[2] + "s")
	check(err)

	client, err := fairlock.New(fairlock.Config{})
	check(err)

	work := func(ctx context.Context, _ *fairlock.Lock) error {
		if workload == "spin" {
			spin(lease)
		} else {
			burst(ctx, client)
		}
		return nil
	}

	// Do fails if the lock was lost.
	err = client.Do(context.Background(), "held", work, fairlock.Lease(lease), fairlock.KeepAlive())
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
