package fairlock_test

import (
	"fmt"
	"testing"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestFenceSQLDescribesOnlyAHeldLockInAKnownDialect(t *testing.T) {
	t.Parallel()
	client := newClient(t, fairlock.Config{Servers: fairlocktest.Start(t).Addr, Namespace: "app/"})
	lock := must(client.Acquire(t.Context(), "k"))(t)

	for _, dialect := range []fairlock.Dialect{fairlock.PostgreSQL, fairlock.MySQL, fairlock.SQLite} {
		fence := must(lock.FenceSQL(dialect))(t)
		wantText(t, fence.Table, "CREATE TABLE fairlock_fence")
		// The claim has the key in hexadecimal, with its namespace.
		wantText(t, fence.Claim, fmt.Sprintf("%x", "app/k"))
		wantText(t, fence.Check, fmt.Sprint("fencing token ", lock.Token()))
		wantEqual(t, fence.Reset != "", dialect == fairlock.MySQL)
	}

	_, err := lock.FenceSQL("oracle")
	wantError(t, err, fairlock.ErrInvalidArgument)

	wantError(t, lock.Release(t.Context()), nil)
	_, err = lock.FenceSQL(fairlock.PostgreSQL)
	wantError(t, err, fairlock.ErrInvalidArgument)
}
