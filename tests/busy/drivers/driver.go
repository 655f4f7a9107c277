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
)

func spin(duration time.Duration) {
	var group sync.WaitGroup
	end := time.Now().Add(duration)
	for range goroutines {
		group.Go(func() {
			for sum := [32]byte{}; time.Now().Before(end); {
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
			check(client.Do(ctx, strconv.Itoa(key), nothing, fairlock.Lease(time.Hour)))
		})
	}
	group.Wait()
}

func main() {
	lease, err := time.ParseDuration(os.Args[2] + "s")
	check(err)
	client, err := fairlock.New(fairlock.Config{})
	check(err)

	work := func(ctx context.Context, _ *fairlock.Lock) error {
		if os.Args[1] == "spin" {
			spin(lease)
		} else {
			burst(ctx, client)
		}
		return nil
	}
	check(client.Do(context.Background(), "held", work, fairlock.Lease(lease), fairlock.KeepAlive()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
