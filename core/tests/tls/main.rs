//! TLS between real servers and clients, with generated certificates.
#![allow(clippy::unwrap_used)]

mod support;

mod chains;
mod files;
mod handshakes;
mod peers;
mod rotation;
mod traffic;
