//! Maps Rust errors to the codes from which `lib/errors.js` selects an error class.

use crate::types::{HeldLock, to_bytes};
use fairlock::__internal::ErrorExt;
use fairlock::__internal::server::{SETTINGS, SettingKind};
use fairlock::{Error, ErrorKind, ServerError};
use napi::JsError;
use napi::bindgen_prelude::Uint8Array;
use napi_derive::napi;

pub(crate) type Result<T> = std::result::Result<T, ErrorInfo>;

/// The properties of a JavaScript error.
#[napi(object, object_from_js = false)]
pub(crate) struct ErrorInfo {
    pub code: &'static str,
    pub message: String,
    pub server_code: Option<String>,
    pub reason: Option<&'static str>,
    pub key_bytes: Option<Uint8Array>,
    pub is_retryable: bool,
    pub holder: Option<HeldLock>,
    pub position: Option<f64>,
}

impl ErrorInfo {
    fn new(code: &'static str, message: String) -> Self {
        Self {
            code,
            message,
            server_code: None,
            reason: None,
            key_bytes: None,
            is_retryable: false,
            holder: None,
            position: None,
        }
    }

    pub(crate) fn type_error(message: String) -> Self {
        Self::new("ERR_INVALID_ARG_TYPE", message)
    }

    pub(crate) fn range_error(message: String) -> Self {
        Self::new("ERR_OUT_OF_RANGE", message)
    }

    pub(crate) fn internal(message: String) -> Self {
        Self::new("ERR_INTERNAL", message)
    }

    pub(crate) fn server_error(message: String) -> Self {
        Self::new("ERR_SERVER", message)
    }
}

impl From<Error> for ErrorInfo {
    fn from(error: Error) -> Self {
        let (code, reason) = match error.kind() {
            ErrorKind::WaitTimeout => ("ERR_WAIT_TIMEOUT", None),
            ErrorKind::ConnectionFailed => ("ERR_CONNECTION_FAILED", None),
            ErrorKind::InvalidArgument => ("ERR_OUT_OF_RANGE", None),
            ErrorKind::Refused { .. } => ("ERR_REFUSED", None),
            ErrorKind::LockLost { reason } => ("ERR_LOCK_LOST", Some(reason.as_str())),
            ErrorKind::ReleaseUnconfirmed => ("ERR_RELEASE_UNCONFIRMED", None),
            ErrorKind::StaleToken => ("ERR_STALE_TOKEN", None),
            ErrorKind::Closed => ("ERR_CLOSED", None),
            // Callers never see the rest: Node does not fork, and the queue discards the result
            // of a cancelled call.
            _ => ("ERR_INTERNAL", None),
        };

        Self {
            code,
            message: describe(&error),
            server_code: error.code().map(str::to_owned),
            reason,
            key_bytes: error.key_bytes().map(to_bytes),
            is_retryable: error.is_retryable(),
            holder: error.holder().cloned().map(HeldLock::from),
            position: error.position().map(|position| position as f64),
        }
    }
}

/// Returns the message of an error, with an invalid duration in JavaScript's name and unit.
fn describe(error: &Error) -> String {
    match error.as_invalid_duration() {
        Some(invalid) if invalid.option == "deadline" => {
            "deadline must be a performance.now() value at most 1 year ahead".to_owned()
        }
        Some(invalid) => invalid.message(
            format_args!("{}Ms", camel_case(invalid.option)),
            invalid.value.as_secs_f64() * 1000.0,
        ),
        None => error.to_string(),
    }
}

impl From<ServerError> for ErrorInfo {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::Setting(mut error) => {
                // The server shows a duration in seconds, but the caller passed milliseconds.
                if is_duration_setting(&error.name)
                    && let Ok(seconds) = error.value.parse::<f64>()
                {
                    error.value = format!("{}ms", (seconds * 1000.0).round());
                }
                Self::range_error(error.to_string())
            }
            _ => Self::server_error(error.to_string()),
        }
    }
}

/// Lets `#[napi]` methods return [`Result`]. A thrown error has only `code` and `message`.
impl From<ErrorInfo> for JsError<&'static str> {
    fn from(error: ErrorInfo) -> Self {
        napi::Error::new(error.code, error.message).into()
    }
}

/// Returns the JavaScript name of an option or a server setting. A setting that is a duration gets
/// a unit suffix: `max_lease` becomes `maxLeaseMs`. So do the options `max_hold` and `retry_for`.
pub(crate) fn option_name(name: &str) -> String {
    let is_duration = matches!(name, "max_hold" | "retry_for") || is_duration_setting(name);
    let suffix = if is_duration { "Ms" } else { "" };
    camel_case(name) + suffix
}

fn is_duration_setting(name: &str) -> bool {
    SETTINGS
        .iter()
        .any(|setting| setting.name == name && setting.kind == SettingKind::Seconds)
}

/// Converts an option name such as `max_hold` to `maxHold`.
fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let mut camel = words.next().unwrap_or_default().to_owned();
    for word in words {
        let mut chars = word.chars();
        camel.extend(chars.next().map(|first| first.to_ascii_uppercase()));
        camel.extend(chars);
    }
    camel
}
