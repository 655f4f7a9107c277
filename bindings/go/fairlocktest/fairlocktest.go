// Package fairlocktest starts fairlock servers for tests.
//
// It runs the fairlock command, from $FAIRLOCK_BIN or else from the PATH. Its servers and clients
// ignore the other FAIRLOCK_* variables.
package fairlocktest

import (
	"bufio"
	"bytes"
	"cmp"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/internal/testhook"
)

const installHelp = `Install the fairlock command in one of these ways, or set FAIRLOCK_BIN to its path:
  - unpack the release archive fairlock-VERSION-TARGET.tar.gz into a directory on the PATH
  - in a clone of the repository, run: cargo install --locked --path server`

// A Server is a running server process.
type Server struct {
	// Addr is the address for [fairlock.Config.Servers].
	Addr string

	cmd *exec.Cmd
}

// NewClient starts a server and returns a client of it. Both are stopped when the test ends.
func NewClient(t testing.TB) *fairlock.Client {
	t.Helper()
	return Start(t).NewClient(t)
}

// Start starts a server on a free port and without a data directory, and stops it when the test
// ends. The arguments are those of "fairlock serve". If the test fails, it logs the server's log.
// On Linux, the server also ends if the test process crashes or times out.
func Start(t testing.TB, args ...string) *Server {
	t.Helper()
	path, err := exec.LookPath(cmp.Or(os.Getenv("FAIRLOCK_BIN"), "fairlock"))
	if err != nil {
		t.Fatalf("fairlocktest: %v\n%s", err, installHelp)
	}

	s := &Server{cmd: exec.Command(path, append([]string{"serve"}, args...)...)}
	s.cmd.Env = serverEnviron()
	var log bytes.Buffer
	s.cmd.Stderr = &log
	stdout, err := s.cmd.StdoutPipe()
	if err != nil {
		t.Fatalf("fairlocktest: %v", err)
	}

	if err := startProcess(t, s.cmd); err != nil {
		t.Fatalf("fairlocktest: %v", err)
	}
	t.Cleanup(func() {
		s.Stop()
		if t.Failed() {
			t.Logf("log of the fairlock server:\n%s", &log)
		}
	})

	// The server prints its address once it is listening.
	line, _ := bufio.NewReader(stdout).ReadString('\n')
	_, address, ok := strings.Cut(strings.TrimSpace(line), "listening on ")
	if !ok {
		t.Fatalf("fairlocktest: %s did not start", path)
	}
	s.Addr, _, _ = strings.Cut(address, " ")
	return s
}

// serverEnviron returns the environment of a server, without the test's own FAIRLOCK_* variables.
func serverEnviron() []string {
	environ := slices.DeleteFunc(os.Environ(), func(entry string) bool {
		return strings.HasPrefix(entry, "FAIRLOCK_")
	})
	// The defaults are variables rather than flags, so that the arguments of Start can override
	// them.
	return append(environ, "FAIRLOCK_LISTEN=127.0.0.1:0", "FAIRLOCK_EPHEMERAL=true")
}

// NewClient returns a client of the server. When the test ends, the client is closed and the locks
// that it still holds are released, so that tests can share a server.
func (s *Server) NewClient(t testing.TB) *fairlock.Client {
	t.Helper()
	created, err := testhook.NewClient(s.Addr)
	if err != nil {
		t.Fatalf("fairlocktest: %v", err)
	}

	client := created.(*fairlock.Client)
	t.Cleanup(func() {
		// The first Close keeps waiters from getting the keys, and the second awaits the releases.
		client.Close()
		testhook.ReleaseAll(client)
		client.Close()
	})
	return client
}

// Stop shuts the server down gracefully, and waits until it has exited. On Windows, it kills it.
func (s *Server) Stop() {
	if err := s.cmd.Process.Signal(os.Interrupt); err != nil {
		s.cmd.Process.Kill()
	}
	s.cmd.Wait()
}

// Kill simulates a crash of the server, and waits until it has exited.
func (s *Server) Kill() {
	s.cmd.Process.Kill()
	s.cmd.Wait()
}
