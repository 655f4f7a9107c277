package tests

import (
	"context"
	"log/slog"
	"net"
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
	running := fairlocktest.Start(t).Addr
	hang := func(ctx context.Context, _, _ string) (net.Conn, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	for name, config := range map[string]fairlock.Config{
		"host name":   {Servers: strings.Replace(running, "127.0.0.1", "localhost", 1)},
		"refused":     {Servers: "127.0.0.1:1"},
		"silent":      {Servers: silent.Addr().String()},
		"silent TLS":  {Servers: "fairlocks://" + silent.Addr().String()},
		"hanging TCP": {Servers: running, DialContext: hang},
	} {
		t.Run(name, func(t *testing.T) {
			defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
			config.Logger, config.ConnectTimeout = slog.New(slog.DiscardHandler), time.Hour
			client, err := fairlock.New(config)
			check(t, err)
			defer client.Close()
			go client.Acquire(context.Background(), "k")
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			client.Acquire(ctx, "k")
		})
	}
}

func TestLastScopeEndsClosedClient(t *testing.T) {
	server := fairlocktest.Start(t)
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	client := server.NewClient(t)
	check(t, client.Do(t.Context(), "k", func(context.Context, *fairlock.Lock) error {
		return client.Close()
	}))
}
