//! The error type of the client.

mod connection;
mod ext;

pub use connection::ConnectionError;
pub use ext::ErrorExt;

use crate::text::{escape_line, quote};
use crate::types::HeldLock;
use fairlock_protocol::{ErrorCode, EvictionCause};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Why a lock was lost.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum LostReason {
    /// The lease was not renewed, and at most an eighth of it remains.
    Expired,
    /// The server rejects the token, as after an eviction, a forced release or a split brain.
    Taken,
    /// No server confirmed a renewal before the last eighth of the lease, or of
    /// `release_after_disconnect` after a connection broke.
    Unconfirmed,
    /// The client was closed. Only a campaign has this reason, and it keeps its key until it
    /// resigns.
    Closed,
}

impl LostReason {
    /// Returns the lower-case name, which is the same in every language.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Taken => "taken",
            Self::Unconfirmed => "unconfirmed",
            Self::Closed => "closed",
        }
    }

    const fn description(self) -> &'static str {
        match self {
            Self::Expired => "the lease expired",
            Self::Taken => "the token no longer holds the key",
            Self::Unconfirmed => "no renewal was confirmed in time",
            Self::Closed => "the client was closed",
        }
    }
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// How a lock ended. Returned by `Lock::wait_lost`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LockEnd {
    /// The application released, dropped or detached the lock.
    Released,
    /// The lock was lost.
    Lost(LostReason),
}

impl LockEnd {
    /// Returns `"released"` or the name of the reason, which are the same in every language.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Released => "released",
            Self::Lost(reason) => reason.as_str(),
        }
    }
}

impl fmt::Display for LockEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The category of an [`Error`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The lock was not acquired within the wait. The request is removed from the queue. See
    /// [`Error::holder`] and [`Error::position`]. A server that does not answer causes
    /// `ConnectionFailed` instead.
    WaitTimeout,
    /// No active node was reachable. The message lists each address and its failure.
    ConnectionFailed,
    /// An argument or option is invalid. The operation had no effect.
    InvalidArgument,
    /// The server rejected the request. The operation had no effect.
    Refused {
        /// The server's error code.
        code: ErrorCode,
    },
    /// The lock was lost.
    LockLost {
        /// Why it was lost.
        reason: LostReason,
    },
    /// No server confirmed a release. The key may stay locked until the lease expires.
    ReleaseUnconfirmed,
    /// A fenced transaction has found a higher token for the key, so the lock is lost.
    StaleToken,
    /// The client is closed.
    Closed,
    /// The lock or call belongs to the parent of this forked process.
    Forked,
    /// The caller cancelled the operation.
    Cancelled,
}

impl ErrorKind {
    /// Returns whether the same call may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::WaitTimeout | Self::ConnectionFailed | Self::ReleaseUnconfirmed => true,
            Self::Refused { code } => *code == ErrorCode::Busy,
            _ => false,
        }
    }

    pub(crate) fn from_wire_code(code: &str) -> Self {
        match ErrorCode::parse(code).unwrap_or(ErrorCode::Unknown) {
            ErrorCode::Unavailable => Self::ConnectionFailed,
            ErrorCode::Key | ErrorCode::Lease | ErrorCode::Wait => Self::InvalidArgument,
            code => Self::Refused { code },
        }
    }
}

/// An error with a [`kind`](Self::kind), a message and, for I/O and TLS failures, a `source`.
///
/// The message is one line, in which unprintable characters are escaped.
#[derive(Clone)]
pub struct Error(Box<ErrorDetails>);

/// The contents of an [`Error`]. They are boxed to keep a `Result` small.
#[derive(Clone)]
struct ErrorDetails {
    kind: ErrorKind,
    message: String,
    key: Option<Vec<u8>>,
    /// The code as the server sent it, which `kind` cannot represent if it is unknown.
    wire_code: Option<String>,
    holder: Option<HeldLock>,
    position: Option<u64>,
    /// See [`ErrorExt::server_failure`].
    server_failure: Option<String>,
    /// See [`ErrorExt::eviction`].
    eviction: Option<&'static str>,
    invalid_duration: Option<InvalidDuration>,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// Returns the category of the error.
    #[must_use]
    pub fn kind(&self) -> &ErrorKind {
        &self.0.kind
    }

    /// Returns whether the same call may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.0.kind.is_retryable()
    }

    /// Returns the key of the failed operation, without the client's namespace.
    ///
    /// This is `None` if the operation has no key or its arguments were invalid.
    /// Invalid UTF-8 is replaced with U+FFFD.
    #[must_use]
    pub fn key(&self) -> Option<Cow<'_, str>> {
        self.key_bytes().map(String::from_utf8_lossy)
    }

    /// Returns the exact bytes of [`key`](Self::key).
    #[must_use]
    pub fn key_bytes(&self) -> Option<&[u8]> {
        self.0.key.as_deref()
    }

    /// For [`ErrorKind::Refused`], returns the code as the server sent it, even if it is unknown.
    #[must_use]
    pub fn code(&self) -> Option<&str> {
        match self.0.kind {
            ErrorKind::Refused { code } => self.0.wire_code.as_deref().or(Some(code.as_str())),
            _ => None,
        }
    }

    /// For [`ErrorKind::WaitTimeout`], returns the key's holder when the wait ended, chosen as in
    /// [`KeyState`](crate::KeyState).
    ///
    /// This is `None` if the client may not inspect the key, the key had no holder, or a grant
    /// arrived too late. See "Locks" in `docs/semantics.md`.
    ///
    /// ```
    /// # fn example(error: fairlock_session::Error) {
    /// if let Some(holder) = error.holder() {
    ///     eprintln!("{} has held it for {:?}", holder.address, holder.age);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn holder(&self) -> Option<&HeldLock> {
        self.0.holder.as_ref()
    }

    /// For [`ErrorKind::WaitTimeout`], returns the request's last position in the queue, from 1.
    ///
    /// This is `None` if the client may not inspect the key, a grant arrived too late, or
    /// the request was not among the first or last 100 waiters.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        self.0.position
    }

    /// Creates an [`ErrorKind::LockLost`] whose message gives `cause`.
    pub(crate) fn lost_because(reason: LostReason, cause: &str, key: &[u8]) -> Self {
        let message = format!("lock lost: {cause} (key {})", quote(key));
        Self::new(ErrorKind::LockLost { reason }, message).with_key(key)
    }

    /// Creates an [`ErrorKind::LockLost`] for an evicted lock.
    pub(crate) fn evicted(cause: EvictionCause, key: &[u8]) -> Self {
        let description = match cause {
            EvictionCause::Requested => "it was evicted",
            EvictionCause::MaxHold => "it was evicted after the user's max_hold",
        };
        let mut error = Self::lost_because(LostReason::Taken, description, key);
        error.0.eviction = Some(description);
        error
    }

    /// Appends a clause to the message.
    pub(crate) fn with_remark(mut self, remark: impl fmt::Display) -> Self {
        self.0.message += &format!("; {remark}");
        self
    }

    /// Sets the [`holder`](Self::holder) and the [`position`](Self::position) of a wait that timed
    /// out.
    pub(crate) fn with_wait(mut self, holder: Option<HeldLock>, position: Option<u64>) -> Self {
        self.0.holder = holder;
        self.0.position = position;
        self
    }

    pub(crate) fn with_server_failure(mut self, failure: Option<String>) -> Self {
        self.0.server_failure = failure.as_deref().map(escape_line);
        self
    }

    /// Returns the keys in the error's fields, so that the namespace can be removed from them.
    pub(crate) fn keys_mut(&mut self) -> impl Iterator<Item = &mut Vec<u8>> {
        let ErrorDetails { key, holder, .. } = &mut *self.0;
        key.iter_mut()
            .chain(holder.as_mut().map(|holder| &mut holder.key_bytes))
    }

    /// Converts a server's error reply (`E`) with the given `code`.
    pub(crate) fn from_wire(code: &str, message: impl Into<String>) -> Self {
        let mut error = Self::new(ErrorKind::from_wire_code(code), message);
        error.0.wire_code = Some(escape_line(code));
        error
    }

    pub(crate) fn invalid_key(key: &[u8], max: usize) -> Self {
        let len = key.len();
        Self::invalid_argument(format!("key must be 1 to {max} bytes long, got {len}"))
    }

    /// Creates an [`ErrorKind::InvalidArgument`] that reads "`option` must be `expected`, got
    /// `value`".
    pub(crate) fn invalid_duration(
        option: &'static str,
        value: Duration,
        expected: impl Into<String>,
    ) -> Self {
        let details = InvalidDuration {
            option,
            value,
            expected: expected.into(),
        };
        let mut error = Self::invalid_argument(details.message(option, format_args!("{value:?}")));
        error.0.invalid_duration = Some(details);
        error
    }
}

/// Errors are equal if their kinds and messages are.
impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.0.kind == other.0.kind && self.0.message == other.0.message
    }
}

impl Eq for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.0.kind, self.0.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let source = self.0.source.as_deref()?;
        Some(source)
    }
}

/// A duration that is out of range. Bindings use it to report the error in their own units.
#[derive(Clone, Debug)]
pub struct InvalidDuration {
    /// The Rust name of the option.
    pub option: &'static str,
    /// The rejected value.
    pub value: Duration,
    expected: String,
}

impl InvalidDuration {
    /// Formats the message with a binding's option name and value.
    pub fn message(&self, option: impl fmt::Display, value: impl fmt::Display) -> String {
        format!("{option} must be {}, got {value}", self.expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preserves_unknown_wire_code() {
        let error = Error::from_wire("quota", "over quota");
        let code = ErrorCode::Unknown;
        assert_eq!(error.kind(), &ErrorKind::Refused { code });
        assert_eq!(error.code(), Some("quota"));
    }

    #[test]
    fn equality_compares_kind_and_message() {
        let error = Error::from_wire("denied", "one");
        assert_eq!(error, Error::from_wire("denied", "one"));
        assert_ne!(error, Error::from_wire("denied", "two"));

        // The message is the same, but the kind differs.
        assert_ne!(error, Error::invalid_argument(error.to_string()));
    }

    #[test]
    fn reformats_invalid_duration() {
        let error = Error::invalid_duration("max_hold", Duration::ZERO, "positive");
        assert_eq!(error.to_string(), "max_hold must be positive, got 0ns");

        // A binding can substitute its own name and value for the option.
        let message = error.as_invalid_duration().unwrap().message("maxHoldMs", 0);
        assert_eq!(message, "maxHoldMs must be positive, got 0");
    }
}
