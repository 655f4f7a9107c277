//go:build !linux

package fairlocktest

import (
	"os/exec"
	"testing"
)

// startProcess starts the server, which outlives a test process that dies without running cleanups.
func startProcess(_ testing.TB, cmd *exec.Cmd) error { return cmd.Start() }
