package examples

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"fairlock.example/fairlock/fairlocktest"
)

func TestExamplesPrintExpectedOutput(t *testing.T) {
	// Each file has the output of the example with the same name.
	files, err := filepath.Glob("../expected/*.txt")
	if len(files) == 0 {
		t.Fatalf("found no expected output (error: %v)", err)
	}
	t.Setenv("FAIRLOCK_SERVERS", fairlocktest.Start(t).Addr)

	for _, file := range files {
		name := strings.TrimSuffix(filepath.Base(file), ".txt")
		t.Run(name, func(t *testing.T) {
			want, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}

			cmd := exec.Command("go", "run", "./"+name)
			cmd.Stderr = t.Output()
			output, err := cmd.Output()

			// Tokens differ from run to run.
			got := regexp.MustCompile(`token \d+`).ReplaceAllString(string(output), "token N")
			if err != nil || got != string(want) {
				t.Errorf("got %v and:\n%s\nwant:\n%s", err, got, want)
			}
		})
	}
}

// A candidate is a running leader_election example.
type candidate struct {
	cmd    *exec.Cmd
	output *bufio.Scanner
}

// startCandidate runs program until the test ends.
func startCandidate(t *testing.T, program, name string) *candidate {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, name)
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return &candidate{cmd: cmd, output: bufio.NewScanner(stdout)}
}

// expect reads the candidate's next line of output, which must be want.
func (c *candidate) expect(t *testing.T, want string) {
	t.Helper()
	if !c.output.Scan() {
		t.Fatalf("the output ended (error: %v), want %q", c.output.Err(), want)
	}
	if got := c.output.Text(); got != want {
		t.Fatalf("got %q, want %q", got, want)
	}
}

func TestLeaderCampaignsAgainAndResignsOnInterrupt(t *testing.T) {
	server := fairlocktest.Start(t)
	t.Setenv("FAIRLOCK_SERVERS", server.Addr)
	client := server.NewClient(t)

	// Build the program, because a signal to `go run` would not reach it.
	program := filepath.Join(t.TempDir(), "candidate")
	build := exec.Command("go", "build", "-o", program, "./leader_election")
	if output, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}

	alpha := startCandidate(t, program, "alpha")
	alpha.expect(t, "alpha is a candidate")
	alpha.expect(t, "alpha is the leader")

	// A deposed leader campaigns again after the one-second sleep in the example's loop.
	deposed := time.Now()
	if _, err := client.ForceRelease(t.Context(), "leader"); err != nil {
		t.Fatal(err)
	}
	alpha.expect(t, "alpha steps down")
	alpha.expect(t, "alpha is the leader")
	if time.Since(deposed) < time.Second {
		t.Error("campaigned without a pause")
	}

	// An interrupted leader exits successfully.
	beta := startCandidate(t, program, "beta")
	beta.expect(t, "beta is a candidate")
	if err := alpha.cmd.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	alpha.expect(t, "alpha steps down")
	if err := alpha.cmd.Wait(); err != nil {
		t.Fatal(err)
	}

	// Check at once that it has resigned, because beta would also take over when the lease expires.
	leader, err := client.Election("leader").Leader(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if leader != nil && leader.Value == "alpha" {
		t.Fatal("alpha exited without resigning")
	}
	beta.expect(t, "beta is the leader")
}
