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
			client := server.NewClient(t)
			_, ok, err := client.TryAcquire(t.Context(), "k")
			if !ok {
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

func TestStartExplainsFailures(t *testing.T) {
	// The server exits before it listens.
	wantStartFailure(t, "did not start", "--no-such-flag")

	// The command is not installed.
	t.Setenv("FAIRLOCK_BIN", "")
	t.Setenv("PATH", "")
	wantStartFailure(t, "cargo install")
}

// wantStartFailure checks that Start ends its test with a message that contains want.
func wantStartFailure(t *testing.T, want string, args ...string) {
	t.Helper()

	// Start gets its own goroutine, because Fatalf ends the one that calls it.
	tb := fatalTB{TB: t, message: make(chan string, 1)}
	go func() {
		Start(tb, args...)
		tb.message <- "no failure"
	}()

	if got := <-tb.message; !strings.Contains(got, want) {
		t.Errorf("got %q, want it to contain %q", got, want)
	}
}
