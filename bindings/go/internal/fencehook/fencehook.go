// Package fencehook gives sqlfence access to the unexported parts of package fairlock.
package fencehook

import "sync"

var (
	// Statements returns the statements of a fairlock.FenceSQL that detect the end of a transaction.
	// mark may be empty.
	Statements func(fence any) (mark, verify string)
	// Claimed returns the set of databases in which a *fairlock.Lock has claimed its keys.
	Claimed func(lock any) *sync.Map
	// Explain returns the error to report for cause, the failure of a statement of a *fairlock.Lock.
	// message has the database's SQLSTATE and message.
	Explain func(lock any, dialect, message string, cause error) error
)
