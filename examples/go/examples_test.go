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
	files, _ := filepath.Glob("../expected/*.txt")
	if len(files) == 0 {
		t.Fatal("no expected output")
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

			got := regexp.MustCompile(`token \d+`).ReplaceAllString(string(output), "token N")
			if err != nil || got != string(want) {
				t.Errorf("got %v and:\n%s\nwant:\n%s", err, got, want)
			}
		})
	}
}

func TestLeaderCampaignsAgainAndResignsOnInterrupt(t *testing.T) {
	server := fairlocktest.Start(t)
	t.Setenv("FAIRLOCK_SERVERS", server.Addr)
	program := filepath.Join(t.TempDir(), "candidate")
	if output, err := exec.Command("go", "build", "-o", program, "./leader_election").CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}

	// start runs a candidate, and returns a function that checks its next line of output.
	start := func(name string) (*exec.Cmd, func(string)) {
		cmd := exec.CommandContext(t.Context(), program, name)
		stdout, _ := cmd.StdoutPipe()
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		lines := bufio.NewScanner(stdout)
		return cmd, func(want string) {
			t.Helper()
			if !lines.Scan() || lines.Text() != want {
				t.Fatalf("got %q, want %q", lines.Text(), want)
			}
		}
	}

	alpha, expectAlpha := start("alpha")
	expectAlpha("alpha is a candidate")
	expectAlpha("alpha is the leader")

	// A deposed leader pauses for a second, and then campaigns again.
	deposed := time.Now()
	if _, err := server.NewClient(t).ForceRelease(t.Context(), "leader"); err != nil {
		t.Fatal(err)
	}
	expectAlpha("alpha steps down")
	expectAlpha("alpha is the leader")
	if time.Since(deposed) < time.Second {
		t.Error("campaigned without a pause")
	}

	// An interrupted leader hands over, and exits successfully.
	_, expectBeta := start("beta")
	expectBeta("beta is a candidate")
	alpha.Process.Signal(os.Interrupt)
	expectAlpha("alpha steps down")
	expectBeta("beta is the leader")
	if err := alpha.Wait(); err != nil {
		t.Fatal(err)
	}
}
