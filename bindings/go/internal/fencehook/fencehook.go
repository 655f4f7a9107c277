// Package fencehook gives sqlfence access to the unexported parts of package fairlock.
package fencehook

import "time"

// A Row is a key with its namespace, and its token.
type Row struct {
	Name  []byte
	Token int64
}

var (
	// Rows returns the rows of a *fairlock.Lock in the order of its keys, and its lease.
	Rows func(lock any) ([]Row, time.Duration, error)
	// StaleToken returns a *fairlock.Error that matches fairlock.ErrStaleToken.
	StaleToken func(key string, token int64) error
)
