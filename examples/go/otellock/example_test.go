package otellock_test

import (
	"log"

	"fairlock.example/examples/otellock"
	"fairlock.example/fairlock"
)

func ExampleNew() {
	client, err := otellock.New(fairlock.Config{Servers: "lock-a,lock-b,lock-c"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
}
