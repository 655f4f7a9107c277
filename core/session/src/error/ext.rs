//! The part of [`Error`] that only drivers and bindings use.

use super::{Error, ErrorDetails, ErrorKind, InvalidDuration, LostReason};
use crate::text::escape_line;
use fairlock_protocol::Key;
use std::sync::Arc;

/// Creates errors and reads their details. This is a trait so that the public API of `fairlock`,
/// which exports [`Error`], does not include these methods.
pub trait ErrorExt: Sized {
    /// Creates an error without a key or a source.
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self;

    /// Creates an [`ErrorKind::LockLost`].
    fn lost(reason: LostReason, key: &[u8]) -> Self;

    /// Creates an [`ErrorKind::InvalidArgument`].
    fn invalid_argument(message: impl Into<String>) -> Self;

    /// Creates an [`ErrorKind::Closed`].
    fn closed() -> Self;

    /// Creates an [`ErrorKind::Forked`].
    fn forked() -> Self;

    /// Creates an [`ErrorKind::Cancelled`].
    fn cancelled() -> Self;

    /// Sets the key.
    fn with_key(self, key: impl Into<Vec<u8>>) -> Self;

    /// Sets the key, unless the error already names one.
    fn or_key(self, key: Option<&Key>) -> Self;

    /// Sets the source.
    fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self;

    /// Returns the `outcome` field for the log record and the tracing span of an acquire that ended
    /// with this error.
    fn acquire_outcome(&self) -> &'static str;

    /// If the client could use no server, returns the first server's failure, without its address.
    fn server_failure(&self) -> Option<&str>;

    /// If the lock was lost by an eviction, returns the clause of the message that says so.
    fn eviction(&self) -> Option<&'static str>;

    /// Returns the duration that is out of range, if that is the error.
    fn as_invalid_duration(&self) -> Option<&InvalidDuration>;

    /// Returns the reason of an [`ErrorKind::LockLost`].
    fn lost_reason(&self) -> Option<LostReason>;
}

impl ErrorExt for Error {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self(Box::new(ErrorDetails {
            kind,
            // A message may quote a server, and applications print it, so escape control
            // characters.
            message: escape_line(&message.into()),
            key: None,
            wire_code: None,
            holder: None,
            position: None,
            server_failure: None,
            eviction: None,
            invalid_duration: None,
            source: None,
        }))
    }

    fn lost(reason: LostReason, key: &[u8]) -> Self {
        Self::lost_because(reason, reason.description(), key)
    }

    fn invalid_argument(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidArgument, message)
    }

    fn closed() -> Self {
        Self::new(ErrorKind::Closed, "client is closed")
    }

    fn forked() -> Self {
        let message = "a forked child cannot use its parent's locks or pending calls";
        Self::new(ErrorKind::Forked, message)
    }

    fn cancelled() -> Self {
        Self::new(ErrorKind::Cancelled, "operation cancelled")
    }

    fn with_key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.0.key = Some(key.into());
        self
    }

    fn or_key(mut self, key: Option<&Key>) -> Self {
        self.0.key = self.0.key.or_else(|| key.map(|key| key.bytes().to_vec()));
        self
    }

    fn with_source(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.0.source = Some(Arc::new(source));
        self
    }

    fn acquire_outcome(&self) -> &'static str {
        match self.kind() {
            ErrorKind::WaitTimeout => "timeout",
            ErrorKind::Cancelled | ErrorKind::Closed => "cancelled",
            _ => "failed",
        }
    }

    fn eviction(&self) -> Option<&'static str> {
        self.0.eviction
    }

    fn server_failure(&self) -> Option<&str> {
        self.0.server_failure.as_deref()
    }

    fn as_invalid_duration(&self) -> Option<&InvalidDuration> {
        self.0.invalid_duration.as_ref()
    }

    fn lost_reason(&self) -> Option<LostReason> {
        match self.0.kind {
            ErrorKind::LockLost { reason } => Some(reason),
            _ => None,
        }
    }
}
