package main

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// sequential returns the calls as a history of one key, in which none overlap.
func sequential(calls ...call) []call {
	const (
		interval = 10 // From the start of one call to the start of the next.
		duration = interval / 2
	)

	for i := range calls {
		calls[i].Key = "key"
		calls[i].Invoked = int64(i) * interval
		calls[i].Returned = calls[i].Invoked + duration
	}
	return calls
}

// none is the token of a call or a result that has no token.
const none = 0

// op returns a call of method m with the argument token, whose result is k with resultToken.
func op(m method, token uint64, k kind, resultToken uint64) call {
	return call{Method: m, Token: token, Result: result{Kind: k, Token: resultToken}}
}

// valid returns a history that has every method and every result.
func valid() []call {
	return sequential(
		op(acquire, none, granted, 10),
		op(try, none, heldBy, 10),
		op(renew, 10, heldBy, 10),
		op(attach, 10, granted, 20),
		op(renew, 10, stale, none),
		op(inspect, none, heldBy, 20),
		op(release, 20, gone, none),
		op(inspect, none, free, none),
		op(release, 20, stale, none),
		op(try, none, granted, 30),
		op(acquire, none, failed, none),
		op(inspect, none, heldBy, 30),
		op(evict, 30, evicted, none),
		op(renew, 30, stale, none),
		op(attach, 30, gone, none),
		op(try, none, heldBy, 30),
		op(release, 30, stale, none),
		op(evict, 30, stale, none),
		op(try, none, granted, 40),
	)
}

func TestAcceptsValidHistory(t *testing.T) {
	if err := check(valid(), t.TempDir()); err != nil {
		t.Error(err)
	}
	if err := checkCoverage(valid()); err != nil {
		t.Error(err)
	}
}

func TestRejectsCorruptedHistory(t *testing.T) {
	// The number of calls in the valid history up to and including each event.
	const (
		afterAcquire       = 1  // Token 10 holds the key.
		afterAttach        = 4  // Token 20 has replaced token 10.
		afterRelease       = 7  // The key is free, and the latest token is 20.
		afterFailedAcquire = 11 // Token 30 holds the key.
		afterEviction      = 15 // Token 30 is evicted, and was neither renewed nor attached.
	)

	// Each case cuts the valid history short, and ends it with a wrong call.
	tests := map[string]struct {
		after int
		wrong call
	}{
		"second holder":              {afterAcquire, op(try, none, granted, 11)},
		"another holder is visible":  {afterAcquire, op(inspect, none, heldBy, 11)},
		"grant is lost":              {afterAcquire, op(inspect, none, free, none)},
		"holder cannot renew":        {afterAcquire, op(renew, 10, stale, none)},
		"holder cannot release":      {afterAcquire, op(release, 10, stale, none)},
		"attach keeps the token":     {afterAcquire, op(attach, 10, granted, 10)},
		"token is attached twice":    {afterAttach, op(attach, 10, granted, 21)},
		"former holder renews":       {afterAttach, op(renew, 10, heldBy, 10)},
		"stale read":                 {afterRelease, op(inspect, none, heldBy, 20)},
		"released token attaches":    {afterRelease, op(attach, 20, granted, 21)},
		"token repeats":              {afterRelease, op(acquire, none, granted, 20)},
		"token falls":                {afterRelease, op(acquire, none, granted, 15)},
		"failed acquire evicts":      {afterFailedAcquire, op(inspect, none, free, none)},
		"eviction misses the holder": {afterAcquire, op(evict, 10, stale, none)},
		"released token is evicted":  {afterRelease, op(evict, 20, evicted, none)},
		"eviction frees the key":     {afterEviction, op(try, none, granted, 31)},
		"evicted holder renews":      {afterEviction, op(renew, 30, heldBy, 30)},
		"evicted token attaches":     {afterEviction, op(attach, 30, granted, 31)},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			history := sequential(append(valid()[:test.after], test.wrong)...)

			directory := t.TempDir()
			if check(history, directory) == nil {
				t.Fatal("the history was accepted")
			}

			// The rejected key gets a visualization.
			if _, err := os.Stat(filepath.Join(directory, "key.html")); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestFailedCallMayTakeEffectButEndedGrantNeverReturns(t *testing.T) {
	failedRelease := []call{op(acquire, none, granted, 10), op(release, 10, failed, none)}
	failedAcquire := []call{op(acquire, none, failed, none)}
	failedEviction := []call{op(acquire, none, granted, 10), op(evict, 10, failed, none)}
	isRenewed := op(renew, 10, heldBy, 10)
	isStale := op(renew, 10, stale, none)
	isHeld := op(inspect, none, heldBy, 10)
	isFree := op(inspect, none, free, none)

	tests := map[string]struct {
		failure, reads []call
		isValid        bool
	}{
		"release has no effect":      {failedRelease, []call{isHeld}, true},
		"release takes effect late":  {failedRelease, []call{isHeld, isFree}, true},
		"release is undone":          {failedRelease, []call{isFree, isHeld}, false},
		"acquire has no effect":      {failedAcquire, []call{isFree}, true},
		"its grant is revoked":       {failedAcquire, []call{isHeld, isFree}, true},
		"its grant returns":          {failedAcquire, []call{isHeld, isFree, isHeld}, false},
		"eviction takes effect late": {failedEviction, []call{isRenewed, isStale, isHeld}, true},
		"eviction is undone":         {failedEviction, []call{isStale, isRenewed}, false},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			history := sequential(slices.Concat(test.failure, test.reads)...)
			if err := check(history, t.TempDir()); (err == nil) != test.isValid {
				t.Errorf("got %v, want valid = %v", err, test.isValid)
			}
		})
	}
}

func TestOrdersOnlyCallsThatDoNotOverlap(t *testing.T) {
	// The second acquire returns before the release starts, so the key has two holders.
	history := sequential(
		op(acquire, none, granted, 10),
		op(acquire, none, granted, 20),
		op(release, 10, gone, none),
	)
	if check(history, t.TempDir()) == nil {
		t.Error("a grant before the release was accepted")
	}

	// The second acquire now waits until the release has started.
	const secondAcquire, theRelease = 1, 2
	history[secondAcquire].Returned = history[theRelease].Returned
	if err := check(history, t.TempDir()); err != nil {
		t.Error(err)
	}
}

func TestHistoryWithoutSuccessfulAttachIsInconclusive(t *testing.T) {
	// The valid history has only one successful attach, which is its first.
	onlyAttach := slices.IndexFunc(valid(), func(c call) bool { return c.Method == attach })

	for _, outcome := range []kind{failed, gone} {
		history := valid()
		history[onlyAttach].Result = result{Kind: outcome}
		if checkCoverage(history) == nil {
			t.Errorf("a history whose only attach is %q was accepted", outcome)
		}
	}
}
