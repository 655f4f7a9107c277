//! Converts Rust errors and panics to the exceptions in `fairlock._errors`.

use crate::globals::globals;
use crate::records::HeldLock;
use fairlock::__internal::ErrorExt;
use fairlock::{ErrorKind, ServerError};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::panic::{self, AssertUnwindSafe};

pub(crate) fn from_client(py: Python<'_>, error: &fairlock::Error) -> PyErr {
    // An invalid duration is shown in seconds, which is the unit of the Python API.
    let message = match error.as_invalid_duration() {
        Some(invalid) => invalid.message(invalid.option, invalid.value.as_secs_f64()),
        None => error.to_string(),
    };

    let class = match error.kind() {
        ErrorKind::InvalidArgument => return PyValueError::new_err(message),
        ErrorKind::WaitTimeout => "WaitTimeout",
        ErrorKind::ConnectionFailed => "ConnectionFailed",
        ErrorKind::Refused { .. } => "Refused",
        ErrorKind::LockLost { .. } => "LockLost",
        ErrorKind::ReleaseUnconfirmed => "ReleaseUnconfirmed",
        ErrorKind::StaleToken => "StaleToken",
        ErrorKind::Closed => "ClientClosed",
        ErrorKind::Forked => "ForkedClient",
        // Includes `Cancelled`, whose caller sees `CancelledError` or `KeyboardInterrupt` instead.
        _ => "Error",
    };

    new_exception(py, class, &message, |exception| {
        set_attributes(exception, error)
    })
}

/// Copies the fields of `error` to the attributes that the exception's class declares.
fn set_attributes(exception: &Bound<'_, PyAny>, error: &fairlock::Error) -> PyResult<()> {
    exception.setattr("is_retryable", error.is_retryable())?;
    exception.setattr("key", error.key())?;
    exception.setattr("key_bytes", error.key_bytes())?;

    match error.kind() {
        ErrorKind::WaitTimeout => {
            exception.setattr("_holder", error.holder().cloned().map(HeldLock::from))?;
            exception.setattr("position", error.position())
        }
        ErrorKind::Refused { .. } => exception.setattr("code", error.code().unwrap_or_default()),
        ErrorKind::LockLost { reason } => exception.setattr("reason", reason.as_str()),
        _ => Ok(()),
    }
}

pub(crate) fn from_server(py: Python<'_>, error: &ServerError) -> PyErr {
    let message = error.to_string();
    match error {
        ServerError::Setting(_) => PyValueError::new_err(message),
        ServerError::Forked => new_exception(py, "ForkedClient", &message, |_| Ok(())),
        _ => new_exception(py, "ServerError", &message, |_| Ok(())),
    }
}

pub(crate) fn internal(py: Python<'_>, message: &str) -> PyErr {
    new_exception(py, "InternalError", message, |_| Ok(()))
}

/// Converts a panic to `InternalError`. PyO3's `PanicException` would bypass `except Exception`.
pub(crate) fn catch_panic<T>(py: Python<'_>, f: impl FnOnce() -> T) -> PyResult<T> {
    panic::catch_unwind(AssertUnwindSafe(f)).map_err(|payload| {
        let message = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        internal(py, message.unwrap_or("panic without a message"))
    })
}

/// Instantiates `class` from `fairlock._errors`. If that fails, returns the failure instead.
fn new_exception(
    py: Python<'_>,
    class: &str,
    message: &str,
    init: impl FnOnce(&Bound<'_, PyAny>) -> PyResult<()>,
) -> PyErr {
    let create = || {
        let class = globals().errors.bind(py).getattr(class)?;
        // Skips `__init__`, which may be Python code. See the crate documentation.
        let exception = class.call_method1("__new__", (&class, message))?;
        init(&exception)?;
        Ok(PyErr::from_value(exception))
    };
    create().unwrap_or_else(|error| error)
}
