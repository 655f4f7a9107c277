//! The JNI library of the `fairlock` jar.
//!
//! It converts arguments and results for the `fairlock` crate, which implements all locking, retry
//! and timing logic. Its threads never call Java, so a pause of the JVM cannot delay a renewal.
//! Java refers to native objects by numbers that are never reused, so a stale number can reach
//! neither freed memory nor another object.
//!
//! A request has the name of an operation and its named arguments, in the format of `wire`.
//! `call` returns its reply at once, and `submit` delivers it through the completion queue.

mod client;
mod error;
mod exports;
mod lock;
mod log;
mod queue;
mod records;
mod server;
mod table;
mod wire;

use error::Result;
use fairlock::__internal::queue::CompletionId;
use wire::{Reply, Value};

fn call(request: Value<'_>) -> Result<Reply> {
    match operation(request) {
        ("library", "version") => Ok(Reply::of(env!("CARGO_PKG_VERSION"))),
        ("client", method) => client::call(method, request),
        ("lock", method) => lock::call(method, request),
        ("server", "free_address") => server::free_address(),
        unknown => unreachable!("unknown operation {unknown:?}"),
    }
}

fn submit(id: CompletionId, request: Value<'_>) -> Result<()> {
    match operation(request) {
        ("client", method) => client::submit(id, method, request),
        ("lock", method) => lock::submit(id, method, request),
        ("server", method) => server::submit(id, method, request),
        ("log", "next") => {
            log::next(id, request.field("log").number());
            Ok(())
        }
        unknown => unreachable!("unknown operation {unknown:?}"),
    }
}

/// Splits the name of an operation, such as `client.acquire`, into its object and its method.
fn operation(request: Value<'_>) -> (&str, &str) {
    let name = request.field("operation").text();
    name.split_once('.').expect("malformed operation")
}
