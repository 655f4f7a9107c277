package fairlock_test

// Tests the queries about holders, waiters and the node, and how their results are printed.

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestQueriesAndTokenCallsSeeTheSameGrant(t *testing.T) {
	t.Parallel()
	server := fairlocktest.Start(t)
	ctx := t.Context()
	client := newClient(t, fairlock.Config{Servers: server.Addr, Name: "worker", Namespace: "app:"})

	// The second request waits, because the two weights add up to more than either limit.
	const (
		holderLimit  = 5
		holderWeight = 3
		waiterLimit  = 6
		waiterWeight = 4
		lease        = time.Hour
	)
	lock := must(client.Acquire(ctx, "gpu",
		fairlock.Limit(holderLimit), fairlock.Weight(holderWeight), fairlock.Lease(lease)))(t)
	acquireLater(ctx, client, "gpu", fairlock.Limit(waiterLimit), fairlock.Weight(waiterWeight))
	awaitWaiters(t, client, "gpu", 1)

	const maxRows = 10
	holders, count, err := client.Holders(ctx, "gpu", maxRows)
	wantError(t, err, nil)
	wantEqual(t, count, 1)
	holder := holders[0]

	// The lease has only just begun. The slack is a margin for a busy machine.
	const slack = time.Minute
	wantEqual(t, holder.Age < slack, true)
	wantEqual(t, holder.Remaining > lease-slack, true)
	wantText(t, holder.Address, "127.0.0.1:")

	// Clear the fields that vary between runs.
	holder.Age = 0
	holder.Remaining = 0
	holder.Address = ""
	wantEqual(t, holder, fairlock.Holder{
		Key: "gpu", Token: lock.Token(), Mode: fairlock.ModePermit, State: "held", Name: "worker",
		Limit: holderLimit, Weight: holderWeight, Holders: 1, HeldWeight: holderWeight, Waiters: 1,
	})

	waiters, count, err := client.Waiters(ctx, "gpu", maxRows)
	wantError(t, err, nil)
	wantEqual(t, count, 1)
	waiter := waiters[0]
	wantText(t, waiter.Address, "127.0.0.1:")
	waiter.Waited = 0
	waiter.Address = ""
	wantEqual(t, waiter, fairlock.Waiter{
		Position: 1, Mode: fairlock.ModePermit, Name: "worker",
		Limit: waiterLimit, Weight: waiterWeight,
	})

	status := must(client.Status(ctx))(t)
	wantEqual(t, status.Role, "active")
	wantEqual(t, status.Node, server.Addr)
	wantEqual(t, status.Held, 1)
	wantEqual(t, status.Waiting, 1)
	wantEqual(t, len(status.Standbys), 0)
	// The upper half of a token is the term.
	wantEqual(t, uint64(status.Term), lock.Token()>>32)

	// The token alone can renew and release the grant, and is useless after the release.
	token := lock.Detach()
	wantEqual(t, must(client.Renew(ctx, "gpu", token, lease))(t), true)
	wantEqual(t, must(client.Release(ctx, "gpu", token))(t), true)
	wantEqual(t, must(client.Renew(ctx, "gpu", token, lease))(t), false)
}

// A result must stay readable when it is printed, logged as text or JSON, or marshalled.
func TestLoggedResultsShowKeyAndValue(t *testing.T) {
	t.Parallel()
	holder := fairlock.Holder{Key: "scheduler", Value: "10.0.0.5:80"}
	// The count is long, so that it does not match part of a record's timestamp.
	const waiters = 987654
	count := fmt.Sprint(waiters)

	for _, test := range []struct {
		result any
		want   []string
	}{
		{holder, []string{holder.Key, holder.Value}},
		{fairlock.KeyState{Holder: &holder, Waiters: waiters}, []string{holder.Key, holder.Value, count}},
		{fairlock.KeyState{Waiters: waiters}, []string{count}},
		{&fairlock.Leader{Value: holder.Value}, []string{holder.Value}},
		{[]fairlock.Waiter{{Name: "worker"}}, []string{"worker"}},
		{&fairlock.Status{Node: "lock-a:7420"}, []string{"lock-a:7420"}},
	} {
		var text, structured strings.Builder
		slog.New(slog.NewTextHandler(&text, nil)).Info("query", "result", test.result)
		slog.New(slog.NewJSONHandler(&structured, nil)).Info("query", "result", test.result)
		marshalled := must(json.Marshal(test.result))(t)

		for _, want := range test.want {
			wantText(t, test.result, want)
			wantText(t, &text, want)
			wantText(t, &structured, want)
			wantText(t, string(marshalled), want)
		}
	}
}

func TestLocksListsAPrefixAcrossPages(t *testing.T) {
	t.Parallel()
	client := fairlocktest.NewClient(t)

	// The matching keys exceed one page, whose size is PAGE_ROWS in adapter/src/calls.rs. They still
	// fit in one lock set of at most 1,024 keys.
	const pageRows = 1000
	var want []string
	for i := range pageRows + 10 {
		want = append(want, fmt.Sprintf("order:%04d", i))
	}
	must(client.Acquire(t.Context(), "other"))(t).Detach()
	must(client.AcquireAll(t.Context(), want, fairlock.Lease(time.Hour)))(t).Detach()

	var got []string
	for holder, err := range client.Locks(t.Context(), "order:") {
		got = append(got, must(holder, err)(t).Key)
	}
	slices.Sort(got)
	wantEqual(t, slices.Equal(got, want), true)
}
