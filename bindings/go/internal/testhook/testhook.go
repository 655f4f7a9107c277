// Package testhook lets fairlocktest do what applications must not.
package testhook

// ReleaseAll starts to release every lock of a *fairlock.Client, even if it is in use.
var ReleaseAll func(client any)
