//! The codes of error replies.

use std::fmt;

/// The reason why a request failed.
///
/// An error does not prove that the request had no effect. If a reply waits for an fsync or for
/// replication, [`Unavailable`](Self::Unavailable) can replace it after the request was executed.
///
/// `docs/protocol.md` lists the codes. See also "Limits" and "Authorization" in
/// `docs/semantics.md`.
///
/// # Examples
///
/// ```
/// # use fairlock_protocol::ErrorCode;
/// assert_eq!(ErrorCode::TooLong.to_string(), "toolong");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorCode {
    /// The request is malformed, or is a handshake after the first line.
    Syntax,
    /// The server does not support the client's protocol version.
    Version,
    /// The key is empty, too long or incorrectly escaped.
    Key,
    /// The lease is invalid or exceeds the server's `max_lease`.
    Lease,
    /// The wait is malformed or out of range.
    Wait,
    /// The request line exceeds 4096 bytes.
    TooLong,
    /// The credentials are missing or wrong.
    Auth,
    /// The user lacks permission for this operation or key.
    Denied,
    /// Permits and locks were mixed on one key, or a retry changed its mode.
    Conflict,
    /// A server limit was reached. The request may succeed later.
    Busy,
    /// No node can serve the request at the moment. It may succeed later.
    Unavailable,
    /// The server encountered an internal error.
    Internal,
    /// The membership change or handoff is invalid or unsafe, or the handoff failed.
    Member,
    /// The server sent a code that this version does not recognize.
    Unknown,
}

impl ErrorCode {
    /// Every code that a server sends, in declaration order.
    #[doc(hidden)]
    pub const ALL: [ErrorCode; 13] = [
        ErrorCode::Syntax,
        ErrorCode::Version,
        ErrorCode::Key,
        ErrorCode::Lease,
        ErrorCode::Wait,
        ErrorCode::TooLong,
        ErrorCode::Auth,
        ErrorCode::Denied,
        ErrorCode::Conflict,
        ErrorCode::Busy,
        ErrorCode::Unavailable,
        ErrorCode::Internal,
        ErrorCode::Member,
    ];

    /// Returns the name used on the wire, such as `"busy"`, or `"unknown"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            ErrorCode::Syntax => "syntax",
            ErrorCode::Version => "version",
            ErrorCode::Key => "key",
            ErrorCode::Lease => "lease",
            ErrorCode::Wait => "wait",
            ErrorCode::TooLong => "toolong",
            ErrorCode::Auth => "auth",
            ErrorCode::Denied => "denied",
            ErrorCode::Conflict => "conflict",
            ErrorCode::Busy => "busy",
            ErrorCode::Unavailable => "unavailable",
            ErrorCode::Internal => "internal",
            ErrorCode::Member => "member",
            ErrorCode::Unknown => "unknown",
        }
    }

    /// Returns whether the server closes the connection after sending this code.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_fatal(self) -> bool {
        matches!(
            self,
            ErrorCode::Version | ErrorCode::TooLong | ErrorCode::Auth
        )
    }

    /// Looks up a code by its wire name.
    #[doc(hidden)]
    #[must_use]
    pub fn parse(name: &str) -> Option<ErrorCode> {
        ErrorCode::ALL
            .into_iter()
            .find(|code| code.as_str() == name)
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
