// Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md).
package main

import (
	"context"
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
	var client fairlock.Client
	defer client.Close()

	for range 2 {
		reader, err := client.Acquire(ctx, "document", fairlock.Shared())
		if err != nil {
			return err
		}
		defer reader.Release(ctx)

		permit, err := client.Acquire(ctx, "gpu", fairlock.Limit(2))
		if err != nil {
			return err
		}
		defer permit.Release(ctx)
	}
	answer := map[bool]string{true: "yes", false: "no"}

	_, ok, err := client.TryAcquire(ctx, "document")
	if err != nil {
		return err
	}
	fmt.Println("two readers, writer admitted:", answer[ok])

	_, ok, err = client.TryAcquire(ctx, "gpu", fairlock.Limit(2))
	if err != nil {
		return err
	}
	fmt.Println("two permits, third admitted:", answer[ok])

	err = client.Do(ctx, "memory", func(ctx context.Context, _ *fairlock.Lock) error {
		state, err := client.Inspect(ctx, "memory")
		if state.Holder != nil {
			fmt.Println("permits in use:", state.Holder.HeldWeight)
		}
		return err
	}, fairlock.Limit(8), fairlock.Weight(6))
	if err != nil {
		return err
	}

	accounts := []string{"account:7", "account:3"}
	return client.DoAll(ctx, accounts, func(_ context.Context, set *fairlock.Lock) error {
		for _, key := range set.Keys() {
			token, _ := set.TokenFor(key)
			fmt.Println("locked", key, "with token", token)
		}
		return nil
	})
}
