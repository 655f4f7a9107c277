package fairlock_test

// Tests that the client ID and the tags, which together identify a request, do not repeat.

import (
	"strconv"
	"strings"
	"testing"

	"fairlock.example/fairlock"
)

func TestClientIDsDiffer(t *testing.T) {
	t.Parallel()
	newClientID := func() string {
		server := newMock(t)
		newClient(t, fairlock.Config{Servers: server.addr})
		// The ID follows the command and the protocol version.
		return receive(t, server.hellos).fields[2]
	}

	first := newClientID()
	second := newClientID()
	if !strings.HasPrefix(first, "id=") {
		t.Fatalf("got the field %q, want the ID", first)
	}
	if first == second {
		t.Fatalf("two clients have the ID %q", first)
	}
}

// Processes that are restored from one memory snapshot have the same client ID. With the same tags
// too, they would get the same grant.
func TestIdleClientReseedsTags(t *testing.T) {
	t.Parallel()
	server := newMock(t)
	client := newClient(t, fairlock.Config{Servers: server.addr})
	const anyToken = 1
	nextTag := func() int64 {
		done := background(func() error {
			_, err := client.Release(t.Context(), "k", anyToken)
			return err
		})
		request := receive(t, server.requests)
		request.reply("ok")
		wantError(t, receive(t, done), nil)

		digits := request.tag()[1:] // without the sigil
		return must(strconv.ParseInt(digits, 10, 64))(t)
	}

	// Without reseeding, the second tag would closely follow the first. A random tag is very
	// unlikely to be that close.
	const nearby = 100
	first := nextTag()
	second := nextTag()
	if step := second - first; step > 0 && step < nearby {
		t.Fatalf("the tag advanced by %d", step)
	}
}
