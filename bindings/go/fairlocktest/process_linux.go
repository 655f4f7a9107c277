package fairlocktest

import (
	"os/exec"
	"runtime"
	"syscall"
	"testing"
)

// startProcess starts the server, and makes the kernel kill it if the test process dies without
// running cleanups.
func startProcess(t testing.TB, cmd *exec.Cmd) error {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	started := make(chan error)
	stopped := make(chan struct{})
	t.Cleanup(func() { close(stopped) })

	go func() {
		// Linux sends the signal when the thread that started the server exits, and Go ends a
		// thread if a goroutine returns while locked to it. Reserve this thread until the test is
		// over, so that no other goroutine can end it.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		started <- cmd.Start()
		<-stopped
	}()

	return <-started
}
