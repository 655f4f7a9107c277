package fairlock

import (
	"fmt"
	"math"
	"sync"
)

const maxKeyBytes = 512

// A Fence records the highest fencing token of each key, and rejects lower ones. It is safe for
// concurrent use, and its zero value is empty.
//
// A paused holder can resume after its lease has expired, and only the resource can stop it. Check
// the token before reading, so that earlier holders can no longer write. Check it again atomically
// with the write, for example under the resource's mutex.
//
// A Fence protects state in memory. For a database, use [fairlock.example/fairlock/sqlfence] or
// [Lock.FenceSQL].
type Fence struct {
	mu      sync.Mutex
	highest map[string]marks
}

// marks has the highest tokens of one key.
type marks struct{ all, writers uint64 }

// Check records token, or fails with [ErrStaleToken] if key has a higher one.
func (f *Fence) Check(key string, token uint64) error {
	return f.record(key, token, true)
}

// CheckShared is like [Fence.Check], for the holder of a shared lock. It compares the token only
// with those of writers, so readers do not reject each other.
func (f *Fence) CheckShared(key string, token uint64) error {
	return f.record(key, token, false)
}

func (f *Fence) record(key string, token uint64, isWriter bool) error {
	if len(key) == 0 || len(key) > maxKeyBytes {
		return invalidArgument("key must be 1 to %d bytes long, got %d", maxKeyBytes, len(key))
	}
	if token == 0 || token > math.MaxInt64 {
		return invalidArgument("invalid token %d", token)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	m := f.highest[key]
	seen := m.writers
	if isWriter {
		seen, m.writers = m.all, token
	}
	if token < seen {
		message := fmt.Sprintf("stale fencing token %d: the highest token seen is %d", token, seen)
		return &Error{Key: key, kind: ErrStaleToken, message: message}
	}
	m.all = max(m.all, token)
	if f.highest == nil {
		f.highest = make(map[string]marks)
	}
	f.highest[key] = m
	return nil
}

// Highest returns the highest token recorded for key, or 0.
func (f *Fence) Highest(key string) uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.highest[key].all
}

// Forget removes the record of a deleted resource. The next token for key is always accepted.
func (f *Fence) Forget(key string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.highest, key)
}
