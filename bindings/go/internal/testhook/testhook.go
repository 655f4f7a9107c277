// Package testhook lets fairlocktest do what applications must not.
package testhook

// NewClient returns a *fairlock.Client that ignores the environment.
var NewClient func(servers string) (any, error)

// ReleaseAll starts to release every lock of a *fairlock.Client, even if it is in use.
var ReleaseAll func(client any)
