//! Builds rustls configurations from PEM files and reloads them when the files change.
//!
//! Only TLS 1.3 is enabled. Session resumption is disabled, because a resumed session would remain
//! valid after its certificate or CA has been replaced.

mod client;
mod diagnostics;
#[cfg(feature = "server")]
mod expiry;
mod pem;
mod provider;
#[cfg(feature = "server")]
mod server;
mod system_roots;
mod verifier;

pub(crate) use client::{ClientFiles, ClientTls, Connector};
pub(crate) use diagnostics::describe_client_error;
pub(crate) use pem::{ConfigError, IdentityFiles, resolve_file};
#[cfg(feature = "server")]
pub(crate) use {
    client::Alpn,
    diagnostics::describe_server_error,
    provider::run_handshake,
    server::{Acceptor, ClientVerification, ServerFiles},
};
