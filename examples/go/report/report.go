// Package report is a job under a lock. Its tests cause a lost lock and an outage.
package report

import (
	"context"

	"fairlock.example/fairlock"
)

// Write writes the pages, and stops if the lock is lost.
func Write(ctx context.Context, client *fairlock.Client, pages int, write func(page int)) error {
	return client.Do(ctx, "report", func(_ context.Context, lock *fairlock.Lock) error {
		for page := range pages {
			if err := lock.Err(); err != nil {
				return err
			}
			write(page)
		}
		return nil
	})
}
