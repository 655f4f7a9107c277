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

const (
	jobInterval = 10 * time.Millisecond
	// longMinHold outlasts every test.
	longMinHold = time.Hour
	// shortMinHold makes a Locker give up after 100 ms, long before the client stops retrying.
	shortMinHold = 200 * time.Millisecond
)

// schedule runs a job every jobInterval. The job sends name to runs, unless that would block.
func schedule(t *testing.T, name string, runs chan<- string, option gocron.SchedulerOption) {
	t.Helper()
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
	_, err = scheduler.NewJob(gocron.DurationJob(jobInterval), task, gocron.WithName("job"))
	if err != nil {
		t.Fatal(err)
	}

	scheduler.Start()
	t.Cleanup(func() { scheduler.Shutdown() })
}

func TestLockerRunsJobOnce(t *testing.T) {
	server := fairlocktest.Start(t)
	// The buffer keeps the runs that occur while the test is not receiving.
	runs := make(chan string, 10)
	for _, name := range []string{"a", "b"} {
		locker := Locker{Client: server.NewClient(t), MinHold: longMinHold}
		schedule(t, name, runs, gocron.WithDistributedLocker(locker))
	}

	// The first run keeps the key for its MinHold, so the next 30 tries of each scheduler fail.
	<-runs
	select {
	case name := <-runs:
		t.Fatalf("%s ran the job again", name)
	case <-time.After(30 * jobInterval):
	}
}

// The locker sets a deadline at half of MinHold. Without it, the client would retry for 3 s, and
// return another error.
func TestLockerGivesUpAtItsDeadline(t *testing.T) {
	server := fairlocktest.Start(t)
	server.Kill()
	locker := Locker{Client: server.NewClient(t), MinHold: shortMinHold}

	_, err := locker.Lock(t.Context(), "job")
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("got %v, want an error at the deadline", err)
	}
}

func TestLockerLogsErrorsButNotContention(t *testing.T) {
	server := fairlocktest.Start(t)
	locker := Locker{Client: server.NewClient(t), MinHold: longMinHold}

	// The locker uses the default logger of slog, which writes to that of the log package.
	var output strings.Builder
	original := log.Writer()
	log.SetOutput(&output)

	// The second attempt meets contention.
	_, first := locker.Lock(t.Context(), "contended")
	_, second := locker.Lock(t.Context(), "contended")
	if first != nil || second == nil {
		t.Errorf("got %v and %v, want only the second attempt to find the key held", first, second)
	}

	// Without a server, an attempt fails with an error.
	server.Kill()
	impatient := Locker{Client: server.NewClient(t), MinHold: shortMinHold}
	_, err := impatient.Lock(t.Context(), "report")
	log.SetOutput(original)

	logged := output.String()
	if !strings.Contains(logged, "job=report") || strings.Contains(logged, "job=contended") {
		t.Fatalf("logged %q, want only the job that failed with %v", logged, err)
	}
}

func TestElectorFollowsLeadership(t *testing.T) {
	const (
		// checkedRuns is how many consecutive runs must come from the leader.
		checkedRuns = 10
		// overlapRuns is how many runs are ignored after a change, because the old leader may start
		// a job before it learns of the loss. The number is an empirical margin.
		overlapRuns = 10
	)

	server := fairlocktest.Start(t)
	runs := make(chan string)
	for _, name := range []string{"a", "b"} {
		var elector Elector
		election := server.NewClient(t).Election("cron")
		go elector.Run(t.Context(), election, name)
		schedule(t, name, runs, gocron.WithDistributedElector(&elector))
	}

	admin := server.NewClient(t)
	successor := map[string]string{"a": "b", "b": "a"}
	leader := <-runs

	// The second change shows that a deposed leader campaigns again.
	for range 2 {
		for range checkedRuns {
			if name := <-runs; name != leader {
				t.Fatalf("%s ran a job while %s was the leader", name, leader)
			}
		}

		if _, err := admin.ForceRelease(t.Context(), "cron"); err != nil {
			t.Fatal(err)
		}
		leader = successor[leader]

		// Wait for the new leader's first job, and then for the end of the overlap.
		for name := range runs {
			if name == leader {
				break
			}
		}
		for range overlapRuns {
			<-runs
		}
	}
}
