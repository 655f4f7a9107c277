// Runs a scheduled job once, although three workers start it.
//
// The lock keeps the workers from running at the same time, and a completion record makes the later
// ones skip the job. If a worker crashes before it writes the record, the next one runs it.
package main

import (
	"context"
	"fmt"
	"log"
	"sync"
	"sync/atomic"

	"fairlock.example/fairlock"
)

// The completion record. A real job would store it in a database.
var runs atomic.Int32

func report(context.Context, *fairlock.Lock) error {
	if runs.Load() > 0 {
		fmt.Println("report already done, skipping")
		return nil
	}
	fmt.Println("running the report")
	runs.Add(1)
	return nil
}

func main() {
	var workers sync.WaitGroup
	for range 3 {
		workers.Go(func() {
			var client fairlock.Client
			defer client.Close()
			if err := client.Do(context.Background(), "nightly-report", report); err != nil {
				log.Fatal(err)
			}
		})
	}
	workers.Wait()
	fmt.Println("runs:", runs.Load())
}
