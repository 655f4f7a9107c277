//! Outgoing connections: addresses, name resolution, dialing and TLS.
//!
//! This module knows nothing about the protocol or the client, so any connection can use it.

mod address;
mod dialer;
mod error;
mod resolver;
#[cfg(feature = "tls")]
pub(crate) mod tls;

pub use address::Address;
pub use dialer::{Dialer, Transport};
pub use error::ConnectionError;
