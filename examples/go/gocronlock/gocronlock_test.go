package gocronlock

import (
	"context"
	"errors"
	"log"
	"strings"
	"testing"
	"time"

	"fairlock.example/fairlock/fairlocktest"
	"github.com/go-co-op/gocron/v2"
)

// schedule runs a job every 10 ms, which sends name to runs if the test is receiving.
func schedule(t *testing.T, name string, runs chan<- string, option gocron.SchedulerOption) {
	scheduler, err := gocron.NewScheduler(option)
	if err != nil {
		t.Fatal(err)
	}

	task := gocron.NewTask(func() {
		select {
		case runs <- name:
		default:
		}
	})
	if _, err = scheduler.NewJob(gocron.DurationJob(10*time.Millisecond), task, gocron.WithName("job")); err != nil {
		t.Fatal(err)
	}

	scheduler.Start()
	t.Cleanup(func() { scheduler.Shutdown() })
}

func TestLockerRunsJobOnce(t *testing.T) {
	server := fairlocktest.Start(t)
	runs := make(chan string, 10)
	for _, name := range []string{"a", "b"} {
		schedule(t, name, runs, gocron.WithDistributedLocker(Locker{server.NewClient(t), time.Hour}))
	}

	// Both schedulers try every 10 ms, but the first run keeps the key for its MinHold of an hour.
	<-runs
	select {
	case name := <-runs:
		t.Fatalf("%s ran the job again", name)
	case <-time.After(300 * time.Millisecond):
	}
}

// The locker sets a deadline at half of MinHold. Without it, the client would retry for 3 s, and
// return another error.
func TestLockerGivesUpAtItsDeadline(t *testing.T) {
	server := fairlocktest.Start(t)
	server.Kill()
	_, err := Locker{server.NewClient(t), 200 * time.Millisecond}.Lock(t.Context(), "job")
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("got %v, want an error at the deadline", err)
	}
}

func TestLockerLogsErrorsButNotContention(t *testing.T) {
	server := fairlocktest.Start(t)
	locker := Locker{server.NewClient(t), time.Hour}

	var output strings.Builder
	original := log.Writer()
	log.SetOutput(&output)

	_, first := locker.Lock(t.Context(), "contended")
	_, second := locker.Lock(t.Context(), "contended")
	if first != nil || second == nil {
		t.Errorf("got %v and %v, want only the second attempt to find the key held", first, second)
	}

	server.Kill()
	_, err := Locker{server.NewClient(t), 200 * time.Millisecond}.Lock(t.Context(), "report")
	log.SetOutput(original)

	logged := output.String()
	if !strings.Contains(logged, "job=report") || strings.Contains(logged, "job=contended") {
		t.Fatalf("logged %q, want only the job that failed with %v", logged, err)
	}
}

func TestElectorFollowsLeadership(t *testing.T) {
	server := fairlocktest.Start(t)
	runs := make(chan string)
	for _, name := range []string{"a", "b"} {
		var elector Elector
		election := server.NewClient(t).Election("cron")
		go elector.Run(t.Context(), election, name)
		schedule(t, name, runs, gocron.WithDistributedElector(&elector))
	}

	admin := server.NewClient(t)
	ctx := context.Background()
	successor := map[string]string{"a": "b", "b": "a"}
	leader := <-runs
	// The second change shows that a deposed leader campaigns again.
	for range 2 {
		for range 10 {
			if name := <-runs; name != leader {
				t.Fatalf("%s ran a job while %s was the leader", name, leader)
			}
		}

		if _, err := admin.ForceRelease(ctx, "cron"); err != nil {
			t.Fatal(err)
		}
		for <-runs == leader {
			// Wait for the successor's first job.
		}
		// The old leader may start a job before it learns of the loss.
		for range 10 {
			<-runs
		}
		leader = successor[leader]
	}
}
