// Acquires a lock, prints its fencing token and releases it.
package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"fairlock.example/fairlock"
)

func main() {
	client, err := fairlock.New(fairlock.Config{}) // $FAIRLOCK_SERVERS, or 127.0.0.1:7420
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	err = client.Do(context.Background(), "order:42", func(ctx context.Context, lock *fairlock.Lock) error {
		fmt.Println("acquired order:42 with token", lock.Token())
		return nil
	}, fairlock.Wait(5*time.Second))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("released order:42")
}
