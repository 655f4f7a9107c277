//! Status codes, loss reasons, callback types, and conversions of values for C.

use fairlock::LostReason;
use fairlock_lost_reason::*;
use fairlock_status::*;
use std::ffi::{c_char, c_int, c_void};
use std::time::Duration;

/// The result of a call. The values are stable, and later versions may add more.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum fairlock_status {
    /// Success.
    FAIRLOCK_OK = 0,
    /// `wait_ms` or `deadline_ms` has passed. An acquire is removed from the queue.
    FAIRLOCK_WAIT_TIMEOUT = 1,
    /// No active node was reachable. The message lists each address and its failure.
    FAIRLOCK_CONNECTION_FAILED = 2,
    /// An argument or option is invalid. The operation had no effect.
    FAIRLOCK_INVALID_ARGUMENT = 3,
    /// The server rejected the request. fairlock_last_code() returns its error code.
    FAIRLOCK_REFUSED = 4,
    /// The lock was lost. fairlock_last_lost_reason() returns why.
    FAIRLOCK_LOCK_LOST = 5,
    /// No server confirmed a release within 5 s. The key may stay locked until the lease expires.
    FAIRLOCK_RELEASE_UNCONFIRMED = 6,
    /// The client was closed.
    FAIRLOCK_CLOSED = 7,
    /// The handle belongs to the parent of this forked process.
    FAIRLOCK_FORKED = 8,
    /// The call was cancelled with fairlock_cancel().
    FAIRLOCK_CANCELLED = 9,
    /// fairlock_try_acquire() found the key held.
    FAIRLOCK_WOULD_BLOCK = 10,
    /// An embedded server could not start, or stopped with an error.
    FAIRLOCK_SERVER_ERROR = 11,
    /// A bug in the library. Please report it with the message.
    FAIRLOCK_INTERNAL = 12,
}

/// Why a lock was lost.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum fairlock_lost_reason {
    /// No lock has ended.
    #[default]
    FAIRLOCK_LOST_NONE = 0,
    /// The lease was not renewed, and at most an eighth of it remains.
    FAIRLOCK_LOST_EXPIRED = 1,
    /// The server rejects the token, as after an eviction, a forced release or a split brain.
    FAIRLOCK_LOST_TAKEN = 2,
    /// No server confirmed a renewal before the last eighth of the lease.
    FAIRLOCK_LOST_UNCONFIRMED = 3,
    /// The client of a leadership was closed. The key stays locked until fairlock_resign().
    FAIRLOCK_LOST_CLOSED = 4,
    /// The lock was released, resigned or detached. Only fairlock_lock_wait_lost() reports this.
    FAIRLOCK_LOST_RELEASED = 5,
}

impl From<LostReason> for fairlock_lost_reason {
    fn from(reason: LostReason) -> Self {
        match reason {
            LostReason::Expired => FAIRLOCK_LOST_EXPIRED,
            LostReason::Unconfirmed => FAIRLOCK_LOST_UNCONFIRMED,
            LostReason::Closed => FAIRLOCK_LOST_CLOSED,
            _ => FAIRLOCK_LOST_TAKEN,
        }
    }
}

/// Called when a lock is lost. See fairlock_lock_on_lost().
pub type fairlock_lost_callback =
    Option<unsafe extern "C" fn(data: *mut c_void, reason: fairlock_lost_reason)>;

/// Receives the result of an asynchronous release or renewal.
pub type fairlock_done_callback =
    Option<unsafe extern "C" fn(data: *mut c_void, status: fairlock_status)>;

/// Returns the name of a status as a static string, such as "FAIRLOCK_WAIT_TIMEOUT", or
/// "FAIRLOCK_UNKNOWN" for any other value.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_status_string(status: c_int) -> *const c_char {
    let names = [
        (FAIRLOCK_OK, c"FAIRLOCK_OK"),
        (FAIRLOCK_WAIT_TIMEOUT, c"FAIRLOCK_WAIT_TIMEOUT"),
        (FAIRLOCK_CONNECTION_FAILED, c"FAIRLOCK_CONNECTION_FAILED"),
        (FAIRLOCK_INVALID_ARGUMENT, c"FAIRLOCK_INVALID_ARGUMENT"),
        (FAIRLOCK_REFUSED, c"FAIRLOCK_REFUSED"),
        (FAIRLOCK_LOCK_LOST, c"FAIRLOCK_LOCK_LOST"),
        (
            FAIRLOCK_RELEASE_UNCONFIRMED,
            c"FAIRLOCK_RELEASE_UNCONFIRMED",
        ),
        (FAIRLOCK_CLOSED, c"FAIRLOCK_CLOSED"),
        (FAIRLOCK_FORKED, c"FAIRLOCK_FORKED"),
        (FAIRLOCK_CANCELLED, c"FAIRLOCK_CANCELLED"),
        (FAIRLOCK_WOULD_BLOCK, c"FAIRLOCK_WOULD_BLOCK"),
        (FAIRLOCK_SERVER_ERROR, c"FAIRLOCK_SERVER_ERROR"),
        (FAIRLOCK_INTERNAL, c"FAIRLOCK_INTERNAL"),
    ];

    let entry = names.iter().find(|(known, _)| *known as c_int == status);
    entry.map_or(c"FAIRLOCK_UNKNOWN", |(_, name)| name).as_ptr()
}

/// Returns the name of a loss reason as a static string: "expired", "taken", "unconfirmed",
/// "closed", "released", "none", or "unknown" for any other value.
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_lost_reason_string(reason: c_int) -> *const c_char {
    let names = [
        (FAIRLOCK_LOST_NONE, c"none"),
        (FAIRLOCK_LOST_EXPIRED, c"expired"),
        (FAIRLOCK_LOST_TAKEN, c"taken"),
        (FAIRLOCK_LOST_UNCONFIRMED, c"unconfirmed"),
        (FAIRLOCK_LOST_CLOSED, c"closed"),
        (FAIRLOCK_LOST_RELEASED, c"released"),
    ];

    let entry = names.iter().find(|(known, _)| *known as c_int == reason);
    entry.map_or(c"unknown", |(_, name)| name).as_ptr()
}

/// Converts to whole milliseconds, saturating at `u64::MAX`.
pub(crate) fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

/// Appends a NUL. Unlike `CString`, this allows interior NULs, which keys may contain.
pub(crate) fn nul_terminated(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [bytes.as_ref(), b"\0"].concat()
}
