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
			config.ConnectTimeout = time.Hour
			client, err := fairlock.New(config)
			check(t, err)
			defer client.Close()

			// One call is still pending at the close, and the other has timed out.
			go client.Acquire(context.Background(), "k")
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			client.Acquire(ctx, "k")
		})
	}
}

func TestLastLockEndsClosedClient(t *testing.T) {
	server := fairlocktest.Start(t)
	ctx := t.Context()
	for name, end := range map[string]func(*fairlock.Lock){
		"released": func(lock *fairlock.Lock) { check(t, lock.Release(ctx)) },
		"detached": func(lock *fairlock.Lock) { lock.Detach() },
		"collected": func(*fairlock.Lock) {
			// Once the lock is collected, the closed client stops renewing it and its lease expires.
			// Poll the server, because watching the lock's context would prevent the collection.
			other := server.NewClient(t)
			defer other.Close()
			for held := true; held; time.Sleep(10 * time.Millisecond) {
				runtime.GC()
				var err error
				held, err = other.Locked(ctx, "collected")
				check(t, err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
			client := server.NewClient(t)
			lock, err := client.Acquire(ctx, name, fairlock.Lease(3*time.Second), fairlock.KeepAlive())
			check(t, err)

			client.Close()
			check(t, lock.Renew(ctx))
			end(lock)
		})
	}
}
