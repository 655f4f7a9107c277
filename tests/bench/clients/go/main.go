// The Go benchmark client. tests/bench/workers.py describes its arguments, commands and replies.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"fairlock.example/fairlock"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

// holdTime is how long a contender holds the key.
const holdTime = time.Millisecond

// A locker calls body while it holds key.
type locker func(key string, body func()) error

var libraries = map[string]func(address string) locker{
	"fairlock": connectFairlock,
	"redsync":  connectRedsync,
}

func connectFairlock(address string) locker {
	client, err := fairlock.New(fairlock.Config{Servers: address})
	check(err)

	return func(key string, body func()) error {
		return client.Do(context.Background(), key, func(context.Context, *fairlock.Lock) error {
			body()
			return nil
		})
	}
}

func connectRedsync(address string) locker {
	pool := goredis.NewPool(redis.NewClient(&redis.Options{Addr: address}))
	client := redsync.New(pool)

	return func(key string, body func()) error {
		mutex := client.NewMutex(key)
		// Lock gives up on a taken key after 32 attempts, but a contender must keep waiting.
		for {
			err := mutex.Lock()
			if err == nil {
				break
			}
			if _, taken := errors.AsType[*redsync.ErrTaken](err); !taken {
				return err
			}
		}

		body()
		_, err := mutex.Unlock()
		return err
	}
}

func main() {
	library := os.Args[1]
	address := os.Args[2]
	withLock := libraries[library](address)

	prefix := fmt.Sprintf("bench:%06x", os.Getpid())
	var nextKey atomic.Int64
	// Starts at eight digits, so that all keys have 20 bytes.
	nextKey.Store(10_000_000)

	// Each function runs one step of its workload, and returns the time to report for it.
	workloads := map[string]func() time.Duration{
		"pairs": func() time.Duration {
			start := time.Now()
			number := nextKey.Add(1)
			check(withLock(prefix+strconv.FormatInt(number, 10), func() {}))
			return time.Since(start)
		},
		"contend": func() (wait time.Duration) {
			start := time.Now()
			check(withLock("contended", func() {
				wait = time.Since(start)
				time.Sleep(holdTime)
			}))
			return wait
		},
	}

	for {
		var workload string
		var tasks int
		var seconds float64
		if _, err := fmt.Scan(&workload, &tasks, &seconds); err != nil {
			return // The input has ended.
		}
		measure(workloads[workload], tasks, seconds)
	}
}

// measure repeats step in concurrent tasks, and prints the elapsed time and each step's result.
// Every task takes at least one step.
func measure(step func() time.Duration, tasks int, seconds float64) {
	micros := make([][]int64, tasks)
	start := time.Now()

	var group sync.WaitGroup
	for task := range tasks {
		group.Go(func() {
			// A local slice keeps the tasks from writing to the same cache line.
			var own []int64
			for len(own) == 0 || time.Since(start).Seconds() < seconds {
				own = append(own, step().Microseconds())
			}
			micros[task] = own
		})
	}
	group.Wait()

	fmt.Println(time.Since(start).Seconds())
	check(json.NewEncoder(os.Stdout).Encode(micros))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
