package fairlocktest

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"
)

func TestServerDiesWithTestProcess(t *testing.T) {
	// The test runs itself in a child process, which exits without running its cleanups.
	if os.Getenv("CRASH") != "" {
		server := Start(t)
		fmt.Println(server.Addr, server.cmd.Process.Pid)
		os.Exit(1)
	}

	child := exec.Command(os.Args[0], "-test.run", t.Name())
	child.Env = append(os.Environ(), "CRASH=1")
	output, _ := child.Output() // The child fails on purpose.

	var address string
	var pid int
	if _, err := fmt.Sscan(string(output), &address, &pid); err != nil {
		t.Fatalf("%v in %q", err, output)
	}

	// The limit is generous, because only a failing test reaches it.
	deadline := time.Now().Add(20 * time.Second)
	for isListening(address) {
		if time.Now().After(deadline) {
			syscall.Kill(pid, syscall.SIGKILL)
			t.Fatal("the server is still running")
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func isListening(address string) bool {
	socket, err := net.Dial("tcp", address)
	if err != nil {
		return false
	}
	socket.Close()
	return true
}
