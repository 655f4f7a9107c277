//! The native addon of the `fairlock` npm package.
//!
//! The classes and functions here convert arguments and results for the `fairlock` crate, which
//! implements all locking, retry and timing logic. They are private to the package: `lib/` wraps
//! them and adds type checks, promises, `AbortSignal` support and error classes.
//!
//! An asynchronous method takes a call id from `lib/queue.js` and returns immediately. Its result
//! is delivered under that id through the completion queue.

// napi does not register exports in test builds, which makes them look unused.
#![cfg_attr(test, allow(dead_code, unused_imports))]
#![allow(unreachable_pub, reason = "napi exports only `pub` functions")]
#![allow(
    clippy::result_large_err,
    reason = "errors are converted to JavaScript at once"
)]

mod batch;
mod client;
mod convert;
mod error;
mod lock;
mod options;
mod queue;
mod server;
mod types;
