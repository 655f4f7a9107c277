// Package gocronlock lets several processes share the jobs of a gocron scheduler.
package gocronlock

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"fairlock.example/fairlock"
	"github.com/go-co-op/gocron/v2"
)

// A Locker lets one process run each occurrence of a job. Pass it to gocron.WithDistributedLocker.
type Locker struct {
	Client *fairlock.Client
	// MinHold keeps a process whose clock is behind from running a short job again. It is
	// required. Choose more than twice what the clocks differ, and less than the jobs' interval.
	MinHold time.Duration
}

func (l Locker) Lock(ctx context.Context, job string) (gocron.Lock, error) {
	// After an outage, a late attempt could get the lock once the first run's MinHold has ended.
	ctx, cancel := context.WithTimeout(ctx, l.MinHold/2)
	defer cancel()
	lock, ok, err := l.Client.TryAcquire(ctx, "cron:"+job, fairlock.MinHold(l.MinHold))
	if err != nil {
		// gocron discards the error.
		slog.Warn("skipped a job", "job", job, "min_hold", l.MinHold, "error", err)
		return nil, err
	}
	if !ok {
		return nil, errors.New("another process has this job")
	}
	return jobLock{lock}, nil
}

type jobLock struct{ *fairlock.Lock }

func (l jobLock) Unlock(ctx context.Context) error { return l.Release(ctx) }

// An Elector lets only the leader start jobs. Pass it to gocron.WithDistributedElector.
type Elector struct {
	leadership atomic.Pointer[fairlock.Lock]
}

// Run campaigns until ctx ends, and then resigns. Shut the scheduler down first, so that the next
// leader's jobs do not overlap with this one's.
func (e *Elector) Run(ctx context.Context, election *fairlock.Election, name string) error {
	for {
		err := election.Lead(ctx, name, func(ctx context.Context, lock *fairlock.Lock) error {
			e.leadership.Store(lock)
			<-ctx.Done()
			return ctx.Err()
		})
		if !errors.Is(err, fairlock.ErrLockLost) {
			return err
		}
	}
}

func (e *Elector) IsLeader(context.Context) error {
	if lock := e.leadership.Load(); lock != nil {
		return lock.Err()
	}
	return errors.New("not the leader")
}
