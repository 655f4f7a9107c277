//! TLS between real servers and clients, with generated certificates.
#![cfg(feature = "server")]
#![allow(clippy::unwrap_used)]

#[allow(unreachable_pub, reason = "the tests of the bindings use it too")]
mod certificates;
mod support;

mod files;
#[cfg(unix)]
mod fork;
#[cfg(unix)]
#[path = "../support/forked.rs"]
mod forked;
mod handshakes;
mod peers;
mod rotation;
mod traffic;
