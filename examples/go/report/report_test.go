package report

import (
	"errors"
	"testing"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestReportStopsAfterALoss(t *testing.T) {
	client := fairlocktest.NewClient(t)
	written := 0
	err := Write(t.Context(), client, 3, func(int) {
		written++
		client.ForceRelease(t.Context(), "report")
	})
	if !errors.Is(err, fairlock.ErrLockLost) || written != 1 {
		t.Errorf("wrote %d pages, and got %v", written, err)
	}
}

func TestReportFailsInAnOutage(t *testing.T) {
	server := fairlocktest.Start(t)
	server.Kill()
	client, err := fairlock.New(fairlock.Config{Servers: server.Addr, RetryFor: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	err = Write(t.Context(), client, 3, func(int) { t.Error("wrote without the lock") })
	if !errors.Is(err, fairlock.ErrConnectionFailed) {
		t.Errorf("got %v", err)
	}
}
