// Repeats the features of the Go client. tests/bench/interfaces.py describes the commands.
package main

import (
	"context"
	"fmt"
	"iter"
	"log"
	"os"
	"time"

	"fairlock.example/fairlock"
)

const (
	free    = "free"
	busy    = "busy"
	permits = 4
)

// A command holds the arguments of one line of the input.
type command struct {
	client *fairlock.Client
	url    string
	keys   []string
}

func (c command) run(ctx context.Context, feature string) {
	client := c.client
	size := len(c.keys)
	release := func(lock *fairlock.Lock, err error) {
		check(err)
		check(lock.Release(ctx))
	}

	switch feature {
	case "lock":
		release(client.Acquire(ctx, free))
	case "try":
		lock, ok, err := client.TryAcquire(ctx, free)
		expect(ok, err)
		check(lock.Release(ctx))
	case "refused":
		_, ok, err := client.TryAcquire(ctx, busy)
		expect(!ok, err)
	case "shared":
		release(client.Acquire(ctx, free, fairlock.Shared()))
	case "permit":
		release(client.Acquire(ctx, free, fairlock.Limit(permits)))
	case "campaign":
		release(client.Election(free).Campaign(ctx, "value"))
	case "leader":
		leader, err := client.Election(busy).Leader(ctx)
		expect(leader != nil, err)
	case "inspect":
		state, err := client.Inspect(ctx, busy)
		expect(state.Holder != nil, err)
	case "set":
		release(client.AcquireAll(ctx, c.keys))
	case "observe":
		election := client.Election(free)
		next, stop := iter.Pull2(election.Observe(ctx))
		defer stop()
		leader, err, _ := next()
		expect(leader == nil, err)
		lock := must(election.Campaign(ctx, "value"))
		leader, err, _ = next()
		expect(leader != nil, err)
		check(lock.Release(ctx))
	case "renew":
		lock := must(client.Acquire(ctx, free))
		check(lock.Renew(ctx))
		check(lock.Release(ctx))
	case "attach":
		token := must(client.Acquire(ctx, free)).Detach()
		release(client.Attach(ctx, free, token))
	case "evict":
		token := must(client.Acquire(ctx, free)).Detach()
		expect(client.Evict(ctx, free))
		must(client.Release(ctx, free, token))
	case "force":
		must(client.Acquire(ctx, free)).Detach()
		expect(client.ForceRelease(ctx, free))
	case "connect":
		newClient := must(fairlock.New(fairlock.Config{Servers: c.url}))
		release(newClient.Acquire(ctx, free))
		check(newClient.Close())
	case "nested":
		check(nest(ctx, client, c.keys))
	case "list":
		count := 0
		for _, err := range client.Locks(ctx, fmt.Sprintf("listed:%d:", size)) {
			check(err)
			count++
		}
		expect(count == size, nil)
	case "holders":
		first, _, err := client.Holders(ctx, fmt.Sprintf("readers:%d", size), size)
		expect(len(first) == size, err)
	default:
		log.Fatalf("unknown feature %q", feature)
	}
}

func nest(ctx context.Context, client *fairlock.Client, keys []string) error {
	if len(keys) == 0 {
		return nil
	}
	return client.Do(ctx, keys[0], func(ctx context.Context, _ *fairlock.Lock) error {
		return nest(ctx, client, keys[1:])
	})
}

func (c command) repeat(ctx context.Context, feature string, duration time.Duration) int {
	start := time.Now()
	count := 0
	for count == 0 || time.Since(start) < duration {
		c.run(ctx, feature)
		count++
	}
	return count
}

func (c command) hold(ctx context.Context, duration time.Duration) []*fairlock.Lock {
	interval := duration / time.Duration(len(c.keys))
	due := time.Now()
	var locks []*fairlock.Lock
	for number := range c.keys {
		time.Sleep(time.Until(due))
		due = due.Add(interval)
		key := fmt.Sprintf("held:%d:%d", os.Getpid(), number)
		locks = append(locks, must(c.client.Acquire(ctx, key)))
	}
	return locks
}

func main() {
	ctx := context.Background()
	clients := map[string]*fairlock.Client{}
	var held []*fairlock.Lock

	for {
		var url, feature string
		var size int
		var seconds float64
		if _, err := fmt.Scan(&url, &feature, &size, &seconds); err != nil {
			return // The input has ended.
		}
		duration := time.Duration(seconds * float64(time.Second))

		if clients[url] == nil {
			clients[url] = must(fairlock.New(fairlock.Config{Servers: url}))
		}
		c := command{client: clients[url], url: url}
		for number := range size {
			c.keys = append(c.keys, fmt.Sprintf("key:%d", number))
		}

		count := 0
		switch feature {
		case "hold":
			held = c.hold(ctx, duration)
			count = len(held)
		case "held":
			for _, lock := range held {
				if lock.Err() == nil {
					count++
				}
			}
		default:
			count = c.repeat(ctx, feature, duration)
		}
		fmt.Println(count)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect(ok bool, err error) {
	check(err)
	if !ok {
		log.Panic("unexpected result")
	}
}
