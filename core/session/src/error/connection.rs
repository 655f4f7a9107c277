//! Connection failures.

use std::sync::Arc;
use std::{fmt, io};

/// The reason that a connection could not be established or was lost.
#[derive(Clone, Debug)]
pub struct ConnectionError {
    message: String,
    layer: Layer,
    source: Arc<io::Error>,
}

/// The protocol that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layer {
    Dns,
    Tcp,
    Tls,
}

impl ConnectionError {
    fn new(message: impl Into<String>, source: io::Error) -> Self {
        Self {
            message: message.into(),
            layer: Layer::Tcp,
            source: Arc::new(source),
        }
    }

    /// A system call on the socket failed.
    pub fn io(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            return Self::closed();
        }

        // Reword the operating system's message to match the others: lower case, and no number.
        let message = error.to_string();
        match message.split_once(" (os error") {
            Some((description, _)) => Self::new(description.to_lowercase(), error),
            None => Self::new(message, error),
        }
    }

    /// Name resolution failed.
    pub fn unresolved(source: io::Error) -> Self {
        Self {
            layer: Layer::Dns,
            ..Self::new(format!("cannot resolve host: {source}"), source)
        }
    }

    /// The server is reachable, but TLS failed. As in rustls, `source` must have the kind
    /// `InvalidData` unless the handshake was only interrupted. [`Self::is_tls_mismatch`] relies on
    /// that.
    pub fn tls(message: impl Into<String>, source: io::Error) -> Self {
        Self {
            layer: Layer::Tls,
            ..Self::new(message, source)
        }
    }

    /// The server closed the connection.
    pub fn closed() -> Self {
        let source = io::ErrorKind::UnexpectedEof.into();
        Self::new("connection closed by the server", source)
    }

    /// Returns whether TLS failed, or its handshake was interrupted.
    pub fn is_tls(&self) -> bool {
        self.layer == Layer::Tls
    }

    /// Returns whether either side rejected the other's certificate or TLS settings.
    pub fn is_tls_mismatch(&self) -> bool {
        self.is_tls() && self.source.kind() == io::ErrorKind::InvalidData
    }

    /// Returns whether name resolution failed.
    pub fn is_unresolved(&self) -> bool {
        self.layer == Layer::Dns
    }

    /// Returns whether any IP address of the server refused the connection.
    ///
    /// The error kind does not suffice, because the Go driver passes none, and [`Self::merge`]
    /// keeps only one. So this also searches the message, which makes it fit only for hints.
    pub(crate) fn mentions_refusal(&self) -> bool {
        self.layer == Layer::Tcp
            && (self.source.kind() == io::ErrorKind::ConnectionRefused
                || self.message.contains("refused"))
    }

    /// Returns the underlying error.
    pub fn io_error(&self) -> &io::Error {
        &self.source
    }

    /// Changes the message.
    pub fn map_message(mut self, map: impl FnOnce(String) -> String) -> Self {
        self.message = map(self.message);
        self
    }

    /// Combines the failures of two IP addresses of one server. The result has both messages, but
    /// the layer and the source of only one failure.
    pub fn merge(self, other: Self) -> Self {
        let message = format!("{self}, {other}");

        // Prefer a TLS error, which shows that the server is running. Next prefer a timeout, after
        // which the server may be running even if another address refuses.
        let timed_out = self.source.kind() == io::ErrorKind::TimedOut && !other.is_tls();
        let primary = if self.is_tls() || timed_out {
            self
        } else {
            other
        };
        Self { message, ..primary }
    }
}

impl fmt::Display for ConnectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ConnectionError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&*self.source)
    }
}
