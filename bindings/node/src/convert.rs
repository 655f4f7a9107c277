//! Conversions of keys, tokens, durations and limits.

use crate::error::{ErrorInfo, Result};
use fairlock::__internal::DEFAULT_ROWS;
use fairlock::Token;
use napi::bindgen_prelude::{BigInt, Either, Either3, Uint8Array, Uint8ArraySlice};
use std::time::Duration;

/// A key, value or prefix, given as a string or as bytes. `lib/validate.js` has already rejected
/// strings with lone surrogates.
pub(crate) type Bytes<'a> = Either<String, Uint8ArraySlice<'a>>;

pub(crate) fn bytes_of<'a>(value: &'a Bytes<'_>) -> &'a [u8] {
    match value {
        Either::A(text) => text.as_bytes(),
        Either::B(bytes) => bytes,
    }
}

/// Like [`Bytes`], but does not borrow from JavaScript.
pub(crate) type OwnedBytes = Either<String, Uint8Array>;

/// One key, or the keys of a lock set.
pub(crate) type Keys<'a> = Either3<String, Uint8ArraySlice<'a>, Vec<OwnedBytes>>;

pub(crate) fn bytes_of_owned(value: &OwnedBytes) -> &[u8] {
    match value {
        Either::A(text) => text.as_bytes(),
        Either::B(bytes) => bytes,
    }
}

/// Converts the option `name`. A positive value never becomes zero, which is an unlimited wait.
pub(crate) fn to_duration(name: &str, millis: f64) -> Result<Duration> {
    match Duration::try_from_secs_f64(millis / 1000.0) {
        Ok(_) if millis == 0.0 => Ok(Duration::ZERO),
        Ok(duration) if millis > 0.0 => Ok(duration.max(Duration::from_nanos(1))),
        _ => Err(ErrorInfo::range_error(format!(
            "{name} must be a valid duration in milliseconds, got {millis}"
        ))),
    }
}

pub(crate) fn to_optional_duration(name: &str, millis: Option<f64>) -> Result<Option<Duration>> {
    millis.map(|millis| to_duration(name, millis)).transpose()
}

pub(crate) fn to_token(value: &BigInt) -> Result<Token> {
    let (negative, number, lossless) = value.get_u64();
    match Token::new(number) {
        Some(token) if lossless && !negative => Ok(token),
        _ => Err(ErrorInfo::range_error(
            "token must be between 1 and 2^63 - 1".to_owned(),
        )),
    }
}

/// Converts the limit of a listing.
pub(crate) fn to_limit(limit: Option<f64>) -> Result<u32> {
    limit.map_or(Ok(DEFAULT_ROWS), |value| to_count("limit", value))
}

/// Converts a number of rows or permits. The core checks its range.
pub(crate) fn to_count(name: &str, value: f64) -> Result<u32> {
    let count = value as u32;
    if f64::from(count) != value {
        return Err(ErrorInfo::range_error(format!(
            "{name} must be a positive 32-bit integer, got {value}"
        )));
    }
    Ok(count)
}
