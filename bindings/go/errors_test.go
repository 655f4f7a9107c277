package fairlock_test

import (
	"errors"
	"fmt"
	"testing"

	"fairlock.example/fairlock"
)

func TestErrorOfAFakeMatchesItsKind(t *testing.T) {
	fake := &fairlock.Error{Kind: fairlock.ErrLockLost, Reason: fairlock.LostTaken}
	err := fmt.Errorf("shipping: %w", fake)

	if !errors.Is(err, fairlock.ErrLockLost) || errors.Is(err, fairlock.ErrWaitTimeout) {
		t.Errorf("%v must match only ErrLockLost", err)
	}
	if got := err.Error(); got != "shipping: fairlock: lock lost" {
		t.Errorf("the message is %q", got)
	}
}
