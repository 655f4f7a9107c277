//! The JNI library of the `fairlock` jar.
//!
//! It converts arguments and results for the `fairlock` crate, which implements all locking, retry
//! and timing logic. It never calls Java, so a pause of the JVM cannot delay a renewal. Java refers
//! to native objects by numbers that are never reused, so a stale one cannot cause a crash.
//!
//! A request is the name of an operation followed by its arguments, in the format of `wire`.
//! `call` returns its reply at once, and `submit` delivers it through the completion queue.

mod client;
mod error;
mod exports;
mod lock;
mod log;
mod queue;
mod server;
mod table;
mod wire;

use error::Result;
use fairlock::__internal::queue::CompletionId;
use wire::{Decoder, Reply};

fn call(mut request: Decoder<'_>) -> Result<Reply> {
    match request.operation() {
        ("library", "version") => Ok(Reply::of(env!("CARGO_PKG_VERSION"))),
        ("client", method) => client::call(method, request),
        ("lock", method) => lock::call(method, request),
        ("server", "free_address") => server::free_address(),
        unknown => unreachable!("unknown operation {unknown:?}"),
    }
}

fn submit(id: CompletionId, mut request: Decoder<'_>) -> Result<()> {
    match request.operation() {
        ("client", method) => client::submit(id, method, request),
        ("lock", method) => lock::submit(id, method, request),
        ("server", method) => server::submit(id, method, request),
        ("log", "next") => {
            log::next(id, request.number());
            Ok(())
        }
        unknown => unreachable!("unknown operation {unknown:?}"),
    }
}
