// Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md).
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"fairlock.example/fairlock"
)

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	client, err := fairlock.New(fairlock.Config{})
	if err != nil {
		return err
	}
	defer client.Close()

	if err := sharedLocks(ctx, client); err != nil {
		return err
	}
	if err := semaphore(ctx, client); err != nil {
		return err
	}
	if err := weightedSemaphore(ctx, client); err != nil {
		return err
	}
	return lockSet(ctx, client)
}

// sharedLocks shows that readers can hold a key together, and that they exclude a writer.
func sharedLocks(ctx context.Context, client *fairlock.Client) error {
	first, err := client.Acquire(ctx, "document", fairlock.Shared())
	if err != nil {
		return err
	}
	defer first.Release(ctx)

	second, err := client.Acquire(ctx, "document", fairlock.Shared())
	if err != nil {
		return err
	}
	defer second.Release(ctx)

	writer, ok, err := client.TryAcquire(ctx, "document")
	if err != nil {
		return err
	}
	if !ok {
		fmt.Println("two readers, writer admitted: no")
		return nil
	}
	defer writer.Release(ctx)
	fmt.Println("two readers, writer admitted: yes")
	return nil
}

// semaphore shows that a key with a limit of two admits no third holder.
func semaphore(ctx context.Context, client *fairlock.Client) error {
	limit := fairlock.Limit(2)

	first, err := client.Acquire(ctx, "gpu", limit)
	if err != nil {
		return err
	}
	defer first.Release(ctx)

	second, err := client.Acquire(ctx, "gpu", limit)
	if err != nil {
		return err
	}
	defer second.Release(ctx)

	third, ok, err := client.TryAcquire(ctx, "gpu", limit)
	if err != nil {
		return err
	}
	if !ok {
		fmt.Println("two permits, third admitted: no")
		return nil
	}
	defer third.Release(ctx)
	fmt.Println("two permits, third admitted: yes")
	return nil
}

// weightedSemaphore takes six of eight permits in one request.
func weightedSemaphore(ctx context.Context, client *fairlock.Client) error {
	return client.Do(ctx, "memory", func(ctx context.Context, _ *fairlock.Lock) error {
		state, err := client.Inspect(ctx, "memory")
		if err != nil {
			return err
		}
		if state.Holder == nil {
			return errors.New("the permits were lost")
		}
		fmt.Println("permits in use:", state.Holder.HeldWeight)
		return nil
	}, fairlock.Limit(8), fairlock.Weight(6))
}

// lockSet locks two keys. Sets acquire their keys in sorted order, so they cannot deadlock with
// each other.
func lockSet(ctx context.Context, client *fairlock.Client) error {
	accounts := []string{"account:7", "account:3"}
	return client.DoAll(ctx, accounts, func(_ context.Context, set *fairlock.Lock) error {
		for _, key := range set.Keys() {
			token, _ := set.TokenFor(key) // Every key from Keys has a token.
			fmt.Println("locked", key, "with token", token)
		}
		return nil
	})
}
