package fairlock

import (
	"context"
	"net"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

// newDefaultDialer returns a dialer for plain TCP with the default connect timeout.
func newDefaultDialer(t *testing.T) *dialer {
	t.Helper()
	const defaultConnectTimeout = 3 * time.Second
	d, err := newDialer(t.Context(), Config{}, settings{connectTimeout: defaultConnectTimeout})
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// A waiter keeps its place in the queue only if it reconnects within the server's reconnect_grace.
// A name server that hangs must not use up that time.
func TestSlowLookupLeavesHalfOfReconnectGrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDefaultDialer(t)

		// Every lookup but the first hangs.
		lookups := 0
		d.lookup = func(ctx context.Context, _ string) ([]netip.Addr, error) {
			lookups++
			if lookups > 1 {
				<-ctx.Done()
			}
			return []netip.Addr{netip.IPv6Loopback()}, nil
		}

		// A search through a load balancer dials several times in a row. The first lookup fills the
		// cache, and the other dials fall back to it.
		const dials = 4
		start := time.Now()
		for range dials {
			if ips, err := d.resolve(t.Context(), "locks.test"); len(ips) == 0 {
				t.Fatal(err)
			}
		}

		// Only one dial waits for the hanging lookup.
		const defaultReconnectGrace = 500 * time.Millisecond
		const want = defaultReconnectGrace / 2
		if got := time.Since(start); got != want {
			t.Errorf("the lookups took %v, want %v", got, want)
		}
	})
}

func TestDialFollowsSlowLookupToNewAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDefaultDialer(t)

		// Each lookup is slow, and returns a new address: first 192.0.2.1, and then 192.0.2.2.
		ip := netip.MustParseAddr("192.0.2.0")
		d.lookup = func(context.Context, string) ([]netip.Addr, error) {
			time.Sleep(2 * staleLookupDelay)
			ip = ip.Next()
			return []netip.Addr{ip}, nil
		}

		// The first address never answers.
		const port = "7420"
		d.custom = func(ctx context.Context, _, address string) (net.Conn, error) {
			if address == net.JoinHostPort("192.0.2.1", port) {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			socket, _ := net.Pipe()
			return socket, nil
		}

		// Cache the first address.
		ctx, cancel := context.WithTimeout(t.Context(), d.timeout)
		defer cancel()
		if _, err := d.resolve(ctx, "locks.test"); err != nil {
			t.Fatal(err)
		}

		// The dial starts with the cached address, and moves on when its own lookup returns.
		// Call dialHost directly, because dial would leave the lookup to the custom function.
		const rotation = 0
		socket, err := d.dialHost(ctx, "locks.test", port, rotation)
		if err != nil {
			t.Fatal(err)
		}
		socket.Close()
	})
}
