//! Outgoing connections: name resolution, dialing and TLS.
//!
//! This module knows nothing about the protocol or the client, so any connection can use it.

mod dialer;
mod resolver;
#[cfg(feature = "tls")]
pub(crate) mod tls;

pub use dialer::{Dialer, Transport};
pub use fairlock_session::{Address, ConnectionError};

/// Describes the failure of a socket or of the TLS stream on it.
pub fn connection_error(error: std::io::Error) -> ConnectionError {
    #[cfg(feature = "tls")]
    if let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref()) {
        return ConnectionError::tls(tls::describe_client_error(cause), error);
    }
    ConnectionError::io(error)
}
