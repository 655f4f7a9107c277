//go:build !linux

package fairlocktest

import (
	"os/exec"
	"testing"
)

func startProcess(_ testing.TB, cmd *exec.Cmd) error { return cmd.Start() }
