package fairlocktest

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
)

// fatalTB records the message that ends a test.
type fatalTB struct {
	testing.TB
	message chan string
}

func (tb fatalTB) Fatalf(format string, args ...any) {
	tb.message <- fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestLeavesNoLockToNextTest(t *testing.T) {
	server := Start(t)

	// Both subtests leave the key held, so the second depends on the cleanup of the first.
	for range 2 {
		t.Run("forgets its lock", func(t *testing.T) {
			if _, ok, err := server.NewClient(t).TryAcquire(t.Context(), "k"); !ok {
				t.Fatalf("the key is not free: %v", err)
			}
		})
	}
}

func TestIgnoresEnvironment(t *testing.T) {
	t.Setenv("FAIRLOCK_TLS", "true")
	t.Setenv("FAIRLOCK_SECRET_FILE", "/no/such/file")
	if err := NewClient(t).Connect(t.Context()); err != nil {
		t.Fatal(err)
	}
}

func TestExplainsFailures(t *testing.T) {
	check := func(want string, args ...string) {
		tb := fatalTB{t, make(chan string, 1)}
		go func() { tb.message <- Start(tb, args...).Addr }()
		if got := <-tb.message; !strings.Contains(got, want) {
			t.Errorf("got %q, want it to contain %q", got, want)
		}
	}

	check("did not start", "--no-such-flag")

	t.Setenv("FAIRLOCK_BIN", "")
	t.Setenv("PATH", "")
	check("cargo install")
}
