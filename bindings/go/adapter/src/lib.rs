//! The interface between the client session and its Go driver. Each WebAssembly instance runs one
//! session.
//!
//! The messages are the functions that the module exports, and those that it imports in `host`.
//! The translator turns them into Go methods and a Go interface, so Go's compiler checks both.
//!
//! An input is one thing that the session must react to, such as a new call, received bytes or a
//! timeout. For each input, Go calls `set_time`, then the exports that make up the input, and then
//! `poll`. Durations are in nanoseconds, and times in microseconds.

#![allow(unsafe_code, reason = "exports, imports and shared memory")]

mod calls;
mod driver;
mod host;
mod memory;
mod options;
mod report;
