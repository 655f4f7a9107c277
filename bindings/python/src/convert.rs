//! Converts single values between Rust and Python. [`crate::records`] has those with fields.

use fairlock::Token;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::time::Duration;

/// A Rust value that can be sent to another thread and converted to a Python object there.
pub(crate) trait SendValue: for<'py> IntoPyObject<'py> + Send + 'static {}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> SendValue for T {}

pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|error| PyValueError::new_err(error.to_string()))
}

pub(crate) fn optional_duration(seconds: Option<f64>) -> PyResult<Option<Duration>> {
    seconds.map(duration).transpose()
}

pub(crate) fn token(number: u64) -> PyResult<Token> {
    Token::new(number).ok_or_else(|| PyValueError::new_err(format!("invalid token {number}")))
}
