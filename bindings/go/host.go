package fairlock

import (
	"context"
	"log/slog"
	"strconv"
	"strings"
	"time"

	"fairlock.example/fairlock/internal/core"
)

// host implements the functions that the core imports. adapter/src/host.rs declares and documents
// them. They are called with session.mu held, except in session.configure, where no other goroutine
// can use the session yet.
//
// The core is the Rust session, compiled to WebAssembly and translated to Go by wasm2go. The
// translation prefixes the name of each import and export with an X.
//
// WebAssembly passes only numbers, so a string crosses the boundary as a ref: an int64 with an
// address in the core's memory in its upper 32 bits, and the length in its lower 32 bits.
//
// The core reports a result in parts. Methods such as Xgrant, Xholder and Xerror each add a part to
// session.result. Xcomplete then hands that result to a call, or Xlose to a lock. If neither
// follows, the result belongs to the function of the core that Go has just called.
type host struct{ s *session }

// pass copies b to a new allocation in the core, and returns its ref. The ref must be an argument
// of exactly one call of the core, which then owns the allocation.
func pass[T string | []byte](m *core.Module, b T) int64 {
	if len(b) == 0 {
		return 0
	}
	ref := m.Xallocate(int32(len(b)))
	copy(view(m, ref), b)
	return ref
}

// view returns the bytes of ref without copying them. They are valid until the core runs again.
func view(m *core.Module, ref int64) []byte {
	address := uint32(ref >> 32)
	length := uint32(ref)
	memory := *m.Xmemory().Slice()
	return memory[address:][:length]
}

// toFlag converts b to a boolean of WebAssembly.
func toFlag(b bool) int32 {
	if b {
		return 1
	}
	return 0
}

// text copies a string out of the core's memory.
func (h host) text(ref int64) string { return string(view(h.s.core, ref)) }

// list copies a comma-separated list out of the core's memory.
func (h host) list(ref int64) []string {
	return strings.FieldsFunc(h.text(ref), func(r rune) bool { return r == ',' })
}

func (h host) Xconnect(id int32, address int64, rotation int32) {
	c := newConn(h.s, id, h.text(address))
	h.s.conns[id] = c
	h.s.tasks.Go(func() { c.serve(uint32(rotation)) })
}

func (h host) Xsend(id int32, bytes int64) { h.s.conns[id].send(view(h.s.core, bytes)) }

func (h host) Xdisconnect(id, reset int32) {
	var cause error
	if reset != 0 {
		cause = errReset
	}
	h.s.conns[id].cancel(cause)
	delete(h.s.conns, id)
}

func (h host) Xcomplete(call int64) {
	h.s.calls[call] <- h.s.takeResult()
	delete(h.s.calls, call)
}

func (h host) Xlose(lock, reason int64) {
	loss := h.s.takeResult().err

	// The core also reports the later keys of a set, which have no grant of their own.
	g := h.s.grants[lock]
	if g == nil {
		return
	}

	// The core forgets a garbage-collected lock as soon as it is lost, and then reports no error.
	// Build the error from the reason instead.
	if loss == nil {
		loss = lockLost(g.keys[0], LostReason(h.text(reason)), h.text(reason))
	}
	g.lose(loss)
}

func (h host) Xfinish() { h.s.stop() }

func (h host) Xpanicked(message int64) { h.s.panicMessage = h.text(message) }

func (h host) Xlog(level int32, event, message, key, server, token, outcome, duration int64) {
	attrs := []slog.Attr{slog.String("event", h.text(event))}
	if key := h.text(key); key != "" {
		attrs = append(attrs, slog.String("key", key))
	}
	if server := h.text(server); server != "" {
		attrs = append(attrs, slog.String("server", server))
	}
	if token != 0 {
		// A string, because many JSON parsers round numbers above 2^53.
		attrs = append(attrs, slog.String("token", strconv.FormatInt(token, 10)))
	}
	if outcome := h.text(outcome); outcome != "" {
		attrs = append(attrs,
			slog.String("outcome", outcome), slog.Duration("duration", time.Duration(duration)))
	}

	h.s.logs.add(slog.Level(level), h.text(message), attrs...)
}

func (h host) Xsettings(
	connectTimeout, secretFile int64, tls int32, caFile, certFile, keyFile, serverName int64,
) {
	h.s.result.settings = &settings{
		connectTimeout: time.Duration(connectTimeout),
		secretFile:     h.text(secretFile),
		tls:            tls != 0,
		caFile:         h.text(caFile),
		certFile:       h.text(certFile),
		keyFile:        h.text(keyFile),
		serverName:     h.text(serverName),
	}
}

// errorKinds maps the name that adapter/src/report.rs gives a kind of error to its sentinel.
var errorKinds = map[string]error{
	"wait_timeout":        ErrWaitTimeout,
	"not_acquired":        ErrWaitTimeout,
	"connection_failed":   ErrConnectionFailed,
	"refused":             ErrRefused,
	"lock_lost":           ErrLockLost,
	"release_unconfirmed": ErrReleaseUnconfirmed,
	"stale_token":         ErrStaleToken,
	"closed":              ErrClosed,
	"cancelled":           errCancelled,
	"invalid_argument":    ErrInvalidArgument,
}

// errorOutcomes maps the same names to the outcome that Config.TraceAcquire receives for an acquire
// with that error. Names that are missing here result in OutcomeFailed.
var errorOutcomes = map[string]Outcome{
	"wait_timeout": OutcomeTimeout,
	"not_acquired": OutcomeNotAcquired,
	"closed":       OutcomeCancelled,
}

// Xerror replaces the result with an error, which takes over the holder that was reported before
// it.
func (h host) Xerror(kind, message, key, code, reason, position int64, retryable, hasSource int32) {
	name := h.text(kind)
	err := &Error{
		Key:       h.text(key),
		Code:      h.text(code),
		Reason:    LostReason(h.text(reason)),
		Holder:    h.s.result.holder(),
		Position:  int(position),
		Retryable: retryable != 0,
		Kind:      errorKinds[name],
		outcome:   errorOutcomes[name],
		message:   h.text(message),
	}
	// The core received only the text of the connection's error, so attach the original Go error.
	if hasSource != 0 {
		err.cause = h.s.lastConnErr
	}

	h.s.result = result{err: err}
}

// Xgrant is called for each key of a lock. The first call creates the grant.
func (h host) Xgrant(lock, key, token int64) {
	g := h.s.result.grant
	if g == nil {
		g = &grant{session: h.s, id: lock}
		g.ctx, g.cancel = context.WithCancelCause(context.Background())
		h.s.result.grant = g
		h.s.grants[lock] = g
	}

	g.keys = append(g.keys, h.text(key))
	g.tokens = append(g.tokens, uint64(token))
}

func (h host) Xfence_sql(table, claim, check, reset, mark, verify int64) {
	h.s.result.fenceSQL = FenceSQL{
		Table:  h.text(table),
		Claim:  h.text(claim),
		Check:  h.text(check),
		Reset:  h.text(reset),
		mark:   h.text(mark),
		verify: h.text(verify),
	}
}

func (h host) Xexplanation(text int64) { h.s.result.explanation = h.text(text) }

func (h host) Xconfirmed() { h.s.result.confirmed = true }

func (h host) Xcount(count int64) { h.s.result.count = int(count) }

func (h host) Xnext_page(after int64) {
	h.s.result.hasNext = true
	h.s.result.next = h.text(after)
}

func (h host) Xleader(token, value, name int64) {
	h.s.result.leader = &Leader{Value: h.text(value), Token: uint64(token), Name: h.text(name)}
}

func (h host) Xholder(
	key, token, mode int64, limit, weight int32,
	value, state, age, remaining, holders, heldWeight, waiters, user, name, address int64,
) {
	h.s.result.holders = append(h.s.result.holders, Holder{
		Key:        h.text(key),
		Token:      uint64(token),
		Mode:       Mode(h.text(mode)),
		Limit:      int(uint32(limit)),
		Weight:     int(uint32(weight)),
		Value:      h.text(value),
		State:      h.text(state),
		Age:        time.Duration(age),
		Remaining:  time.Duration(remaining),
		Holders:    int(holders),
		HeldWeight: int(heldWeight),
		Waiters:    int(waiters),
		User:       h.text(user),
		Name:       h.text(name),
		Address:    h.text(address),
	})
}

func (h host) Xwaiter(
	position, mode int64, limit, weight int32, waited, user, name, address int64,
) {
	h.s.result.waiters = append(h.s.result.waiters, Waiter{
		Position: int(position),
		Waited:   time.Duration(waited),
		Mode:     Mode(h.text(mode)),
		Limit:    int(uint32(limit)),
		Weight:   int(uint32(weight)),
		User:     h.text(user),
		Name:     h.text(name),
		Address:  h.text(address),
	})
}

func (h host) Xstatus(
	clusterID, version, role, node, active int64, term int32,
	held, waiting, connections, standbys, peers, voters int64,
	preemptionSuspended int32, problem int64,
) {
	h.s.result.status = &Status{
		ClusterID:           h.text(clusterID),
		Version:             h.text(version),
		Role:                h.text(role),
		Node:                h.text(node),
		Active:              h.text(active),
		Term:                uint32(term),
		Held:                int(held),
		Waiting:             int(waiting),
		Connections:         int(connections),
		Standbys:            h.list(standbys),
		Peers:               h.list(peers),
		Voters:              int(voters),
		PreemptionSuspended: preemptionSuspended != 0,
		Problem:             h.text(problem),
	}
}
