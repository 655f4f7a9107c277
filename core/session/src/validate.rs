//! Validates arguments and converts them to protocol types.

use crate::error::{Error, ErrorExt};
use fairlock_protocol::{Millis, Value, Wait, limits};
use std::time::Duration;

/// Rounds up to whole milliseconds. `option` names the argument in the error.
pub fn duration(option: &'static str, value: Duration) -> Result<Millis, Error> {
    match Millis::at_least(value) {
        millis @ Millis(limits::TIME_MIN_MS..=limits::TIME_MAX_MS) => Ok(millis),
        _ => Err(Error::invalid_duration(
            option,
            value,
            "between 1 ms and 1 year",
        )),
    }
}

/// Converts a wait. Zero and [`Duration::MAX`] mean no limit.
pub(crate) fn wait(value: Duration) -> Result<Wait, Error> {
    if value.is_zero() || value == Duration::MAX {
        return Ok(Wait::Forever);
    }

    duration("wait", value).map(Wait::For).map_err(|_| {
        Error::invalid_duration("wait", value, "0 (no limit) or between 1 ms and 1 year")
    })
}

/// Converts the time until a deadline. Zero means one attempt.
pub(crate) fn deadline(remaining: Duration) -> Result<Wait, Error> {
    match remaining {
        Duration::ZERO => Ok(Wait::No),
        remaining => duration("deadline", remaining).map(Wait::For).map_err(|_| {
            let expected = "at most 1 year ahead on the monotonic clock";
            Error::invalid_duration("deadline", remaining, expected)
        }),
    }
}

/// Converts the value to publish with a grant. An empty value is the same as none.
pub(crate) fn value(bytes: &[u8]) -> Result<Option<Value>, Error> {
    if bytes.is_empty() {
        return Ok(None);
    }

    Value::new(bytes).map(Some).map_err(|_| {
        let max = limits::VALUE_BYTES;
        let len = bytes.len();
        Error::invalid_argument(format!("value must be at most {max} bytes long, got {len}"))
    })
}

/// Checks the number of rows that a listing may return.
pub fn row_limit(limit: u32) -> Result<u32, Error> {
    match limit {
        1..=limits::ROWS_MAX => Ok(limit),
        _ => Err(Error::invalid_argument(format!(
            "limit must be between 1 and {}, got {limit}",
            limits::ROWS_MAX
        ))),
    }
}

/// Checks that a value, if it is set, has 1 to `max` bytes.
pub(crate) fn length(option: &str, value: Option<&[u8]>, max: usize) -> Result<(), Error> {
    match value.map(<[u8]>::len) {
        Some(len) if len == 0 || len > max => Err(Error::invalid_argument(format!(
            "{option} must be 1 to {max} bytes long, got {len}"
        ))),
        _ => Ok(()),
    }
}
