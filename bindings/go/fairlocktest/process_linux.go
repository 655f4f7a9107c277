package fairlocktest

import (
	"os/exec"
	"runtime"
	"syscall"
	"testing"
)

// startProcess makes the kernel kill the server if the test process dies without running cleanups.
func startProcess(t testing.TB, cmd *exec.Cmd) error {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}

	started := make(chan error)
	stopped := make(chan struct{})
	t.Cleanup(func() { close(stopped) })

	go func() {
		// The signal is sent when the parent thread exits, which another goroutine could cause.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		started <- cmd.Start()
		<-stopped
	}()

	return <-started
}
