package tests

import (
	"context"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
	"go.uber.org/goleak"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestCloseLeavesNoGoroutines(t *testing.T) {
	// A listener that never accepts stalls the handshake.
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer silent.Close()

	server := fairlocktest.Start(t)
	holder := server.NewClient(t)
	// The key is taken, so the clients below close with waiters but no lock.
	lock, err := holder.Acquire(t.Context(), "k", fairlock.Lease(time.Hour))
	check(t, err)
	lock.Detach()
	holder.Close()

	hang := func(ctx context.Context, _, _ string) (net.Conn, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	// Each configuration leaves the client at a different stage of connecting.
	for name, config := range map[string]fairlock.Config{
		"host name":   {Servers: strings.Replace(server.Addr, "127.0.0.1", "localhost", 1)},
		"refused":     {Servers: "127.0.0.1:1"},
		"silent":      {Servers: silent.Addr().String()},
		"silent TLS":  {Servers: "fairlocks://" + silent.Addr().String()},
		"hanging TCP": {Servers: server.Addr, DialContext: hang},
	} {
		t.Run(name, func(t *testing.T) {
			defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
			config.Logger = slog.New(slog.DiscardHandler)
			config.ConnectTimeout = time.Hour // Only Close can end a stalled attempt.
			client, err := fairlock.New(config)
			check(t, err)
			defer client.Close()

			// One call is still pending at the close. The other times out, which gives the client
			// time to connect as far as it can.
			const settleTime = 100 * time.Millisecond
			go client.Acquire(context.Background(), "k")
			ctx, cancel := context.WithTimeout(t.Context(), settleTime)
			defer cancel()
			_, err = client.Acquire(ctx, "k")
			if err == nil {
				t.Fatal("acquired a key that is held")
			}
		})
	}
}

// A closed client keeps its goroutines for as long as it holds a lock.
func TestLastLockEndsClosedClient(t *testing.T) {
	// The lease is short enough to wait out, but leaves a busy machine time to renew it.
	const lease = 3 * time.Second

	server := fairlocktest.Start(t)
	for name, end := range map[string]func(*testing.T, *fairlock.Lock){
		"released": func(t *testing.T, lock *fairlock.Lock) { check(t, lock.Release(t.Context())) },
		"detached": func(_ *testing.T, lock *fairlock.Lock) { lock.Detach() },
		// Once the lock is collected, the closed client stops renewing it and its lease expires.
		"collected": func(t *testing.T, _ *fairlock.Lock) { collectUntilFree(t, server, "collected") },
	} {
		t.Run(name, func(t *testing.T) {
			defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
			client := server.NewClient(t)
			lock, err := client.Acquire(t.Context(), name, fairlock.Lease(lease), fairlock.KeepAlive())
			check(t, err)

			client.Close()
			check(t, lock.Renew(t.Context()))
			end(t, lock)
		})
	}
}

// collectUntilFree runs the garbage collector until key is free. It polls the server, because
// watching the lock's context would prevent the collection.
func collectUntilFree(t *testing.T, server *fairlocktest.Server, key string) {
	t.Helper()
	observer := server.NewClient(t)
	defer observer.Close()

	// The limit is generous, because only a failing test reaches it.
	deadline := time.Now().Add(time.Minute)
	for time.Now().Before(deadline) {
		runtime.GC()
		held, err := observer.Locked(t.Context(), key)
		check(t, err)
		if !held {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Fatalf("key %q is still held", key)
}
