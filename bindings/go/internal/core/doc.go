// Package core is the Rust client session, compiled to WebAssembly and translated to Go.
//
// Released versions of the module contain the generated file. In a clone of the repository, run
// "go generate ./..." first. The crate in the adapter directory documents the functions.
package core

//go:generate bash ../../generate.sh
