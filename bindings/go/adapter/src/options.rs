//! The options and keys of the next acquire, which Go passes one at a time.
//!
//! The exports here collect them in a [`Draft`]. The export that starts the acquire then calls
//! [`take`], and also reports any invalid value that a setter has recorded.

use crate::memory::Input;
use fairlock_session::{AcquireOptions, Error, ErrorExt};
use std::cell::RefCell;
use std::time::Duration;

/// The arguments that Go has passed since the last acquire.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) options: AcquireOptions,
    /// The time until the deadline of the caller's context.
    pub(crate) context_time_left: Option<Duration>,
    /// Set if a value does not fit its type in `options`. The session validates the rest.
    pub(crate) error: Option<Error>,
}

thread_local! {
    static DRAFT: RefCell<Draft> = RefCell::default();
}

/// Returns the draft, and starts a new one.
pub(crate) fn take() -> Draft {
    DRAFT.take()
}

/// Stores a converted value in the draft's options, or records why the conversion failed.
fn set<T>(value: Result<T, Error>, assign: impl FnOnce(&mut AcquireOptions, T)) {
    DRAFT.with_borrow_mut(|draft| match value {
        Ok(value) => assign(&mut draft.options, value),
        Err(error) => draft.error = Some(error),
    });
}

/// Converts the Rust name of an option, such as `ca_file`, to that in Go, `CAFile`.
pub(crate) fn go_name(name: &str) -> String {
    let capitalize = |word: &str| match word {
        "ca" | "tls" => word.to_ascii_uppercase(),
        _ => word[..1].to_ascii_uppercase() + &word[1..],
    };
    name.split('_').map(capitalize).collect()
}

/// Converts a `time.Duration`. `name` identifies it in the error.
pub(crate) fn duration(name: &str, nanos: i64) -> Result<Duration, Error> {
    let length = Duration::from_nanos(nanos.unsigned_abs());
    if nanos < 0 {
        let message = format!("{name} must not be negative, got -{length:?}");
        return Err(Error::invalid_argument(message));
    }
    Ok(length)
}

/// Converts a Go `int`. `name` identifies it in the error.
pub(crate) fn count(name: &str, count: i64) -> Result<u32, Error> {
    u32::try_from(count)
        .map_err(|_| Error::invalid_argument(format!("{name} is out of range, got {count}")))
}

#[unsafe(no_mangle)]
extern "C" fn add_key(key: Input) {
    DRAFT.with_borrow_mut(|draft| draft.keys.push(key.into_bytes()));
}

#[unsafe(no_mangle)]
extern "C" fn set_value(value: Input) {
    DRAFT.with_borrow_mut(|draft| draft.options.value = value.into_bytes());
}

#[unsafe(no_mangle)]
extern "C" fn set_lease(nanos: i64) {
    set(duration("Lease", nanos), |options, lease| {
        options.lease = Some(lease);
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_keep_alive() {
    DRAFT.with_borrow_mut(|draft| draft.options.keep_alive = Some(true));
}

#[unsafe(no_mangle)]
extern "C" fn set_wait(nanos: i64) {
    set(duration("Wait", nanos), |options, wait| {
        options.wait = (!wait.is_zero()).then_some(wait);
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_deadline(nanos_left: u64) {
    let left = Duration::from_nanos(nanos_left);
    DRAFT.with_borrow_mut(|draft| draft.options.deadline = Some(left));
}

#[unsafe(no_mangle)]
extern "C" fn set_context_deadline(nanos_left: u64) {
    let left = Duration::from_nanos(nanos_left);
    DRAFT.with_borrow_mut(|draft| draft.context_time_left = Some(left));
}

#[unsafe(no_mangle)]
extern "C" fn set_shared() {
    DRAFT.with_borrow_mut(|draft| draft.options.shared = true);
}

#[unsafe(no_mangle)]
extern "C" fn set_limit(limit: i64) {
    set(count("Limit", limit), |options, limit| {
        options.limit = Some(limit);
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_weight(weight: i64) {
    set(count("Weight", weight), |options, weight| {
        options.weight = Some(weight);
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_min_hold(nanos: i64) {
    set(duration("MinHold", nanos), |options, time| {
        options.min_hold = time;
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_max_hold(nanos: i64) {
    set(duration("MaxHold", nanos), |options, time| {
        options.max_hold = Some(time);
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_release_after_disconnect(nanos: i64) {
    let delay = duration("ReleaseAfterDisconnect", nanos);
    set(delay, |options, delay| {
        options.release_after_disconnect = Some(delay);
    });
}

#[unsafe(no_mangle)]
extern "C" fn set_log() {
    DRAFT.with_borrow_mut(|draft| draft.options.log = true);
}
