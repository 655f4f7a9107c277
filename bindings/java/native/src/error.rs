//! Maps Rust errors to the kinds from which `Reply.java` selects an exception class.

use crate::wire::{Encode, Encoder};
use fairlock::__internal::ErrorExt;
use fairlock::{Error, ErrorKind, ServerError};

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// An error that Java throws as an exception.
pub(crate) struct Failure {
    /// Selects the exception class.
    kind: &'static str,
    message: String,
    /// The core's error, which has the exception's other fields.
    details: Option<Error>,
}

impl Failure {
    fn new(kind: &'static str, message: String) -> Self {
        Self {
            kind,
            message,
            details: None,
        }
    }

    pub(crate) fn argument(message: String) -> Self {
        Self::new("argument", message)
    }

    /// The failure of an operation on a lock that was released or detached.
    pub(crate) fn released() -> Self {
        Self::new("state", "lock was released or detached".to_owned())
    }

    pub(crate) fn server(message: String) -> Self {
        Self::new("server", message)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = match error.kind() {
            ErrorKind::WaitTimeout => "wait_timeout",
            ErrorKind::ConnectionFailed => "connection_failed",
            ErrorKind::InvalidArgument => "argument",
            ErrorKind::Refused { .. } => "refused",
            ErrorKind::LockLost { .. } => "lock_lost",
            ErrorKind::ReleaseUnconfirmed => "release_unconfirmed",
            ErrorKind::StaleToken => "stale_token",
            ErrorKind::Closed => "closed",
            // Callers never see the rest: a JVM does not fork, and nobody waits for the result of
            // a cancelled call.
            _ => "state",
        };

        let message = match error.as_invalid_duration() {
            Some(invalid) => invalid.message(
                option_name(invalid.option),
                format_args!("{:?}", invalid.value),
            ),
            None => error.to_string(),
        };

        Self {
            kind,
            message,
            details: Some(error),
        }
    }
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::Setting(_) => Self::argument(error.to_string()),
            _ => Self::server(error.to_string()),
        }
    }
}

impl Encode for Failure {
    fn encode(&self, out: &mut Encoder) {
        let details = self.details.as_ref();
        out.field("kind", self.kind);
        out.field("message", &self.message);
        out.field("key", details.and_then(Error::key_bytes));
        out.field("retryable", details.is_some_and(Error::is_retryable));

        // Each of the remaining fields belongs to one exception class.
        let Some(error) = details else {
            return;
        };
        match error.kind() {
            ErrorKind::WaitTimeout => {
                out.field("holder", error.holder());
                out.field("position", error.position());
            }
            ErrorKind::Refused { .. } => out.field("code", error.code().unwrap_or_default()),
            ErrorKind::LockLost { reason } => out.field("reason", reason.as_str()),
            _ => {}
        }
    }
}

/// Returns the Java name of an option, given its Rust name. A server setting keeps its Rust name,
/// because Java sets it by that name. That includes `secret_file`, which a client also has.
pub(crate) fn option_name(name: &str) -> String {
    let java = match name {
        "wait" => "maxWait",
        "deadline" => "deadlineNanoTime",
        "keep_alive" => "keepAlive",
        "min_hold" => "minHold",
        "max_hold" => "maxHold",
        "release_after_disconnect" => "releaseAfterDisconnect",
        "connect_timeout" => "connectTimeout",
        "retry_for" => "retryFor",
        "follow_redirects" => "followRedirects",
        "ca_file" => "caFile",
        "cert_file" => "certFile",
        "key_file" => "keyFile",
        "server_name" => "serverName",
        other => other,
    };
    java.to_owned()
}
