package examples

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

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
