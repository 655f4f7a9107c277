// Protects a read-modify-write with fencing tokens (docs/fencing.md).
//
// A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the lock
// and reads the same value. Then both write, the slow one first. The counter must reject that
// write, or an increment is lost.
package main

import (
	"context"
	"fmt"
	"log"
	"sync"
	"time"

	"fairlock.example/fairlock"
)

// A counter stores the highest token with its data.
type counter struct {
	mu    sync.Mutex
	token uint64
	value int
}

// record fails if the token is stale. The caller holds the mutex.
func (c *counter) record(token uint64) error {
	if token < c.token {
		return fairlock.ErrStaleToken
	}
	c.token = token
	return nil
}

// read records the token first, so that earlier holders can no longer write.
func (c *counter) read(token uint64) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.record(token); err != nil {
		return 0, err
	}
	return c.value, nil
}

// write checks the token atomically with the write.
func (c *counter) write(token uint64, value int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.record(token); err != nil {
		return err
	}
	c.value = value
	return nil
}

type writer struct {
	name  string
	lease time.Duration
	token uint64
	value int
}

func main() {
	var client fairlock.Client
	defer client.Close()
	ctx := context.Background()

	var resource counter
	writers := []*writer{{name: "slow", lease: 500 * time.Millisecond}, {name: "fast", lease: time.Minute}}
	for _, w := range writers {
		// The fast writer gets the lock when the slow writer's lease expires.
		lock, err := client.Acquire(ctx, "counter", fairlock.Lease(w.lease))
		if err != nil {
			log.Fatal(err)
		}
		defer lock.Release(ctx)
		w.token = lock.Token()
		if w.value, err = resource.read(w.token); err != nil {
			log.Fatal(err)
		}
		fmt.Println(w.name, "writer read", w.value, "with token", w.token)
	}

	accepted := 0
	for _, w := range writers {
		if err := resource.write(w.token, w.value+1); err != nil {
			fmt.Println(w.name, "write rejected")
			continue
		}
		accepted++
		fmt.Println(w.name, "write accepted")
	}
	fmt.Printf("accepted increments: %d, counter: %d\n", accepted, resource.value)
}
