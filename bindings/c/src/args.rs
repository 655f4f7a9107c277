//! Validates C arguments. `name` identifies the argument in the error message.

use crate::error::{Error, Result};
use fairlock::Token;
use std::ffi::{CStr, c_char, c_void};
use std::ptr::NonNull;
use std::slice;

/// `FAIRLOCK_NUL_TERMINATED` in `cbindgen.toml`.
pub(crate) const NUL_TERMINATED: usize = usize::MAX;

/// Rejects a NULL argument.
pub(crate) fn required<T>(value: Option<T>, name: &str) -> Result<T> {
    value.ok_or_else(|| Error::invalid_argument(format!("{name} must not be NULL")))
}

/// The value of an output parameter. It is 0 or NULL unless the call sets it.
///
/// The caller's variable is written only when this is dropped, as the call returns. Threads that
/// take turns with a lock may share one variable for its handle. If an acquire cleared the variable
/// before it waited, it would overwrite the handle of the thread that holds the lock.
pub(crate) struct Output<T: Default> {
    target: NonNull<T>,
    value: T,
}

impl<T: Default> Output<T> {
    pub(crate) fn set(&mut self, value: T) {
        self.value = value;
    }
}

impl<T: Default> Drop for Output<T> {
    fn drop(&mut self) {
        // SAFETY: guaranteed by the caller of `output`.
        unsafe { self.target.write(std::mem::take(&mut self.value)) };
    }
}

/// Wraps an output parameter, or returns `None` if it is NULL.
///
/// # Safety
///
/// `pointer` must be NULL or writable when the result is dropped. Its target may be uninitialized.
pub(crate) unsafe fn output<T: Default>(pointer: *mut T) -> Option<Output<T>> {
    NonNull::new(pointer).map(|target| Output {
        target,
        value: T::default(),
    })
}

/// Borrows a required byte string.
///
/// # Safety
///
/// `pointer` must be NULL or point to `length` bytes that are readable for `'a`. If `length` is
/// [`NUL_TERMINATED`], they end at a NUL.
pub(crate) unsafe fn bytes<'a>(
    pointer: *const c_void,
    length: usize,
    name: &str,
) -> Result<&'a [u8]> {
    required(NonNull::new(pointer.cast_mut()), name)?;

    if length == NUL_TERMINATED {
        // SAFETY: guaranteed by the caller.
        return Ok(unsafe { CStr::from_ptr(pointer.cast()) }.to_bytes());
    }

    if isize::try_from(length).is_err() {
        return Err(Error::invalid_argument(format!(
            "invalid {name}_length {length}"
        )));
    }

    // SAFETY: guaranteed by the caller and the checks above.
    Ok(unsafe { slice::from_raw_parts(pointer.cast(), length) })
}

/// Borrows an optional UTF-8 string.
///
/// # Safety
///
/// `pointer` must be NULL or a NUL-terminated string that is readable for `'a`.
pub(crate) unsafe fn string<'a>(pointer: *const c_char, name: &str) -> Result<Option<&'a str>> {
    if pointer.is_null() {
        return Ok(None);
    }

    // SAFETY: guaranteed by the caller.
    match unsafe { CStr::from_ptr(pointer) }.to_str() {
        Ok(string) => Ok(Some(string)),
        Err(_) => Err(Error::invalid_argument(format!(
            "{name} is not valid UTF-8"
        ))),
    }
}

pub(crate) fn token(value: u64) -> Result<Token> {
    Token::new(value)
        .ok_or_else(|| Error::invalid_argument(format!("invalid fencing token {value}")))
}
