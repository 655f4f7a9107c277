//! Exit codes and error reporting.

use crate::{stderr, text};
use fairlock::__internal::queue::ClientGroup;
use fairlock::{Error, ErrorCode, ErrorKind, ServerError};
use std::fmt::Display;
use std::io;
use std::sync::LazyLock;

pub(crate) const OK: u8 = 0;
/// Any error without a more specific code.
pub(crate) const FAILED: u8 = 1;
/// Invalid arguments or configuration.
pub(crate) const USAGE: u8 = 64;
/// No server was reachable.
pub(crate) const UNREACHABLE: u8 = 69;
/// The lock was lost, or the token is stale.
pub(crate) const LOST: u8 = 74;
/// The wait timed out, or `--no-wait` found the lock held.
pub(crate) const NOT_ACQUIRED: u8 = 75;
/// The server refused the request.
pub(crate) const REFUSED: u8 = 77;
/// `run`: COMMAND was found but cannot be executed.
pub(crate) const NOT_EXECUTABLE: u8 = 126;
/// `run`: COMMAND was not found.
pub(crate) const NOT_FOUND: u8 = 127;
/// Termination by signal N is reported as `SIGNAL + N`.
pub(crate) const SIGNAL: u8 = 128;

/// The clients that [`finish`] waits for.
pub(crate) static CLIENTS: LazyLock<ClientGroup> = LazyLock::new(ClientGroup::default);

/// Must be called before the process exits. Waits up to one second for the releases and
/// cancellations in flight, and then flushes standard error.
pub(crate) fn finish() {
    CLIENTS.exit();
    stderr::flush();
}

/// Ends the process with a signal that it has caught. It may return, as on Windows.
pub(crate) fn reraise(number: i32) {
    finish();
    crate::sys::signal::reraise(number);
}

/// The exit code and error message of a failed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    /// Printed to stderr unless empty.
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Display) -> Failure {
        Failure {
            code,
            message: message.to_string(),
        }
    }

    pub(crate) fn usage(message: impl Display) -> Failure {
        Failure::new(USAGE, message)
    }

    pub(crate) fn other(message: impl Display) -> Failure {
        Failure::new(FAILED, message)
    }

    /// A request that the server refused with `code`.
    pub(crate) fn refused(code: &str, message: impl Display) -> Failure {
        let hint = match ErrorCode::parse(code) {
            Some(ErrorCode::Auth) => "; use --secret-file, FAIRLOCK_SECRET_FILE or FAIRLOCK_SECRET",
            _ => "",
        };
        Failure::new(REFUSED, format_args!("{message}{hint}"))
    }

    /// A silent exit caused by a signal.
    pub(crate) fn signal(number: i32) -> Failure {
        Failure::new(signal_code(number), "")
    }
}

pub(crate) fn signal_code(number: i32) -> u8 {
    SIGNAL.saturating_add(u8::try_from(number).unwrap_or(0))
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let code = match error.kind() {
            ErrorKind::WaitTimeout => NOT_ACQUIRED,
            ErrorKind::ConnectionFailed | ErrorKind::ReleaseUnconfirmed => UNREACHABLE,
            ErrorKind::InvalidArgument => USAGE,
            ErrorKind::Refused { code } => return Failure::refused(code.as_str(), &error),
            ErrorKind::LockLost { .. } | ErrorKind::StaleToken => LOST,
            _ => FAILED,
        };
        Failure::new(code, error)
    }
}

impl From<ServerError> for Failure {
    /// Configuration errors have their own code so that service managers do not restart on them.
    /// An unreadable file does not count, because it may yet appear, as when a volume is mounted.
    fn from(error: ServerError) -> Failure {
        let code = match error {
            ServerError::Setting(_) | ServerError::UsersFile { line: Some(_), .. } => USAGE,
            _ => FAILED,
        };
        Failure::new(code, error)
    }
}

impl From<io::Error> for Failure {
    /// Converts an output error. A broken pipe, as in `fairlock locks | head`, counts as success.
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::new(OK, ""),
            _ => Failure::new(FAILED, format_args!("cannot write output: {error}")),
        }
    }
}

/// Treats a broken pipe as a successful write, so that the command still determines its own
/// exit code. With `?` alone, a broken pipe would end the command at once with success.
pub(crate) fn ignore_broken_pipe(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Prints a diagnostic to stderr, ignoring write errors. Control characters are escaped because the
/// message may quote a server.
pub(crate) fn report(message: impl Display) {
    let message = text::sanitize(&message.to_string());
    stderr::write(format!("fairlock: {message}\n"));
}
