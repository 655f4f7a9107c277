//! Converts errors and panics to a status and a thread-local message.

use crate::result::{fairlock_held_lock, fairlock_result};
use crate::types::fairlock_lost_reason::{self, FAIRLOCK_LOST_NONE};
use crate::types::fairlock_status::{self, *};
use fairlock::__internal::{ErrorExt, without_cancellation};
use fairlock::{ErrorKind, HeldLock, ServerError};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::ffi::c_char;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;

const MESSAGE_SIZE: usize = 2048;
const CODE_SIZE: usize = 64;

thread_local! {
    // Fixed buffers need no destructor, so they remain accessible in `atexit` handlers and in
    // other thread-local destructors.
    static MESSAGE: Cell<[u8; MESSAGE_SIZE]> = const { Cell::new([0; MESSAGE_SIZE]) };
    static CODE: Cell<[u8; CODE_SIZE]> = const { Cell::new([0; CODE_SIZE]) };
    static REASON: Cell<fairlock_lost_reason> = const { Cell::new(FAIRLOCK_LOST_NONE) };
    static POSITION: Cell<u64> = const { Cell::new(0) };
    static HAS_HOLDER: Cell<bool> = const { Cell::new(false) };
    // `HOLDER` has a destructor, so it may be gone while the thread exits. It is therefore accessed
    // with `try_with`, and only for an error that has a holder, which `HAS_HOLDER` records.
    static HOLDER: RefCell<fairlock_result> = RefCell::default();
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A failure, with the details that the `fairlock_last_*` functions return.
pub(crate) struct Error {
    status: fairlock_status,
    message: String,
    code: String,
    reason: fairlock_lost_reason,
    holder: Option<Box<HeldLock>>,
    position: Option<u64>,
}

impl Error {
    pub(crate) fn new(status: fairlock_status, message: impl ToString) -> Self {
        Self {
            status,
            message: message.to_string(),
            code: String::new(),
            reason: FAIRLOCK_LOST_NONE,
            holder: None,
            position: None,
        }
    }

    /// Turns a timeout into the error of an acquire that does not wait.
    pub(crate) fn timeout_as_would_block(mut self) -> Self {
        if self.status == FAIRLOCK_WAIT_TIMEOUT {
            self.status = FAIRLOCK_WOULD_BLOCK;
        }
        self
    }

    pub(crate) fn invalid_argument(message: impl ToString) -> Self {
        Self::new(FAIRLOCK_INVALID_ARGUMENT, message)
    }

    fn from_panic(payload: Box<dyn Any + Send>) -> Self {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let literal = payload.downcast_ref::<&str>().copied();
        let message = formatted.or(literal).unwrap_or("unknown panic");
        Self::new(FAIRLOCK_INTERNAL, format!("internal error: {message}"))
    }

    /// Stores this as the thread's last error and returns its status.
    pub(crate) fn set_last(self) -> fairlock_status {
        MESSAGE.set(to_buffer(&self.message));
        CODE.set(to_buffer(&self.code));
        REASON.set(self.reason);
        POSITION.set(self.position.unwrap_or(0));

        let has_holder = match self.holder {
            Some(holder) => set_last_holder(*holder),
            None => false,
        };
        HAS_HOLDER.set(has_holder);

        self.status
    }
}

/// Stores the holder for `fairlock_last_holder`. Returns false if the thread is exiting and has
/// already destroyed [`HOLDER`].
fn set_last_holder(holder: HeldLock) -> bool {
    let mut result = fairlock_result::default();
    result.push_lock(holder);
    HOLDER.try_with(|last| last.replace(result)).is_ok()
}

impl From<fairlock::Error> for Error {
    fn from(error: fairlock::Error) -> Self {
        let status = match error.kind() {
            ErrorKind::WaitTimeout => FAIRLOCK_WAIT_TIMEOUT,
            ErrorKind::ConnectionFailed => FAIRLOCK_CONNECTION_FAILED,
            ErrorKind::InvalidArgument => FAIRLOCK_INVALID_ARGUMENT,
            ErrorKind::Refused { .. } => FAIRLOCK_REFUSED,
            ErrorKind::LockLost { .. } => FAIRLOCK_LOCK_LOST,
            ErrorKind::ReleaseUnconfirmed => FAIRLOCK_RELEASE_UNCONFIRMED,
            ErrorKind::Closed => FAIRLOCK_CLOSED,
            ErrorKind::Forked => FAIRLOCK_FORKED,
            ErrorKind::Cancelled => FAIRLOCK_CANCELLED,
            _ => FAIRLOCK_INTERNAL,
        };

        let message = match error.as_invalid_duration() {
            Some(invalid) => {
                invalid.message(format!("{}_ms", invalid.option), invalid.value.as_millis())
            }
            None => error.to_string(),
        };

        let reason = match error.kind() {
            ErrorKind::LockLost { reason } => (*reason).into(),
            _ => FAIRLOCK_LOST_NONE,
        };

        Self {
            status,
            message,
            code: error.code().unwrap_or_default().to_owned(),
            reason,
            holder: error.holder().cloned().map(Box::new),
            position: error.position(),
        }
    }
}

impl From<ServerError> for Error {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::Setting(_) => Self::invalid_argument(error),
            ServerError::Forked => Self::new(FAIRLOCK_FORKED, error),
            _ => Self::new(FAIRLOCK_SERVER_ERROR, error),
        }
    }
}

/// Converts text to a C string, skipping NULs and truncating at a character boundary.
pub(crate) fn to_buffer<const N: usize>(text: &str) -> [u8; N] {
    let mut buffer = [0; N];
    let mut len = 0;
    for c in text.chars().filter(|&c| c != '\0') {
        if len + c.len_utf8() >= N {
            break;
        }
        len += c.encode_utf8(&mut buffer[len..]).len();
    }
    buffer
}

/// Runs the body of an exported function that returns a status.
pub(crate) fn catch(body: impl FnOnce() -> Result<()>) -> fairlock_status {
    match catch_panic(body) {
        Ok(()) => FAIRLOCK_OK,
        Err(error) => error.set_last(),
    }
}

/// Runs the body of an exported function that returns a value, or 0 or NULL on failure.
pub(crate) fn catch_or_default<T: Default>(body: impl FnOnce() -> Result<T>) -> T {
    match catch_panic(body) {
        Ok(value) => value,
        Err(error) => {
            error.set_last();
            T::default()
        }
    }
}

/// Runs `body` with `pthread_cancel` postponed, and converts a panic to an error.
///
/// A system call can be a cancellation point, and a cancellation that unwinds into an exported
/// function aborts the process. So an exported function that can make a system call must run its
/// whole body in this function.
fn catch_panic<T>(body: impl FnOnce() -> Result<T>) -> Result<T> {
    without_cancellation(|| catch_unwind(AssertUnwindSafe(body))).map_err(Error::from_panic)?
}

/// Returns the message of this thread's last error, truncated to 2047 bytes, or "" if there is
/// none. In a callback that receives an error status, this is the message of that error.
///
/// The string belongs to the thread, and the next error overwrites it. Success does not clear it.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_last_error() -> *const c_char {
    MESSAGE.with(Cell::as_ptr).cast()
}

/// Returns the server's error code for this thread's last error, or "" if it has none.
///
/// FAIRLOCK_REFUSED has a code such as "auth", "denied" or "busy". The string has the same lifetime
/// as that of fairlock_last_error().
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_last_code() -> *const c_char {
    CODE.with(Cell::as_ptr).cast()
}

/// Returns why the lock was lost if this thread's last error is FAIRLOCK_LOCK_LOST, and otherwise
/// FAIRLOCK_LOST_NONE.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_last_lost_reason() -> fairlock_lost_reason {
    REASON.get()
}

/// Returns the key's holder, as fairlock_inspect() chooses it, if this thread's last error is
/// FAIRLOCK_WAIT_TIMEOUT or FAIRLOCK_WOULD_BLOCK. Returns NULL after other errors, or if the client
/// may not inspect the key, the key had no holder, or a grant arrived too late.
///
/// The struct belongs to the thread, and is valid until its next error or until it starts to exit.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_last_holder() -> *const fairlock_held_lock {
    if !HAS_HOLDER.get() {
        return ptr::null();
    }

    HOLDER
        .try_with(|last| last.borrow().locks.as_ptr())
        .unwrap_or(ptr::null())
}

/// Returns the request's last position in the queue, starting at 1, if this thread's last error is
/// FAIRLOCK_WAIT_TIMEOUT. Returns 0 after other errors, or if the client may not inspect the key,
/// a grant arrived too late, or the request was not among the first or last 100 waiters.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_last_position() -> u64 {
    POSITION.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catches_panics() {
        // A panic with a formatted message has a `String` as its payload.
        let formatted = || std::panic::panic_any(String::from("first"));
        assert_eq!(catch(formatted), FAIRLOCK_INTERNAL);
        assert!(MESSAGE.get().starts_with(b"internal error: first\0"));

        // A payload that is not text is caught too.
        assert_eq!(catch(|| std::panic::panic_any(7)), FAIRLOCK_INTERNAL);

        // A function that returns a value returns its default instead of a status.
        assert_eq!(catch_or_default::<u64>(|| panic!("second")), 0);
        assert!(MESSAGE.get().starts_with(b"internal error: second\0"));
    }

    #[test]
    fn messages_are_valid_c_strings() {
        // Each buffer has four bytes. NULs are skipped, and truncation leaves room for the
        // terminator and never splits a character.
        assert_eq!(&to_buffer("a\0b"), b"ab\0\0");
        assert_eq!(&to_buffer("abcd"), b"abc\0");
        assert_eq!(&to_buffer("abé"), b"ab\0\0");
    }
}
