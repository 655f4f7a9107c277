package orders

import (
	"context"
	"slices"
	"testing"

	"fairlock.example/fairlock/fairlocktest"
)

type fakeLocker struct{}

func (fakeLocker) Do(ctx context.Context, _ string, fn func(context.Context, uint64) error) error {
	return fn(context.WithoutCancel(ctx), 1)
}

func TestCancellationStopsBetweenOrders(t *testing.T) {
	for _, locker := range []Locker{fakeLocker{}, ClientLocker{fairlocktest.NewClient(t)}} {
		ctx, cancel := context.WithCancel(t.Context())
		var shipped []string

		// The caller cancels during the first order, which must still be completed.
		err := Ship(ctx, locker, []string{"a", "b"}, func(ctx context.Context, order string, _ uint64) error {
			cancel()
			if ctx.Err() == nil {
				shipped = append(shipped, order)
			}
			return ctx.Err()
		})

		if err != context.Canceled || !slices.Equal(shipped, []string{"a"}) {
			t.Errorf("%T: shipped %q, and got %v", locker, shipped, err)
		}
	}
}
