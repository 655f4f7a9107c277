//! The native half of `lib/server.js`. Starting and stopping block, so each runs on its own thread.

use crate::convert::to_duration;
use crate::error::{ErrorInfo, Result, option_name};
use crate::queue::{CallId, CallValue, CompletionQueue};
use fairlock::__internal::protocol::Millis;
use fairlock::__internal::server::{SETTINGS, SettingKind};
use fairlock::__internal::spell_options_with;
use fairlock::ServerError;
use fairlock::server::Settings;
use napi::bindgen_prelude::Either3;
use napi_derive::napi;
use std::collections::HashMap;
use std::thread;

type OptionValue = Either3<String, f64, bool>;

/// The settings that only the `fairlock` command uses.
const COMMAND_SETTINGS: [&str; 7] = [
    "admin",
    "admin_secret",
    "admin_secret_file",
    "admin_tls",
    "cluster_mode",
    "log_format",
    "log_level",
];

/// An embedded server. Its finalizer stops it.
#[napi]
pub(crate) struct Server {
    /// `None` once stopped.
    inner: Option<fairlock::Server>,
    address: String,
    queue: CompletionQueue,
}

#[napi]
impl Server {
    /// Returns the JavaScript names of the settings that an embedded server accepts.
    #[napi(catch_unwind)]
    pub fn option_names() -> Vec<String> {
        SETTINGS
            .iter()
            .filter(|setting| !setting.hidden && !COMMAND_SETTINGS.contains(&setting.name))
            .map(|setting| option_name(setting.name))
            .collect()
    }

    #[napi(catch_unwind)]
    pub fn free_address() -> Result<String> {
        fairlock::Server::free_address()
            .map(|address| address.to_string())
            .map_err(|error| ErrorInfo::server_error(error.to_string()))
    }

    /// Completes with a [`Server`]. The caller has rejected unknown options.
    #[napi(catch_unwind)]
    pub fn start(
        id: CallId,
        queue: &CompletionQueue,
        options: HashMap<String, OptionValue>,
    ) -> Result<()> {
        spell_options_with(option_name);
        let builder = fairlock::Server::builder().settings(to_settings(options)?);

        let completer = queue.register(id);
        let queue = queue.clone();
        thread::spawn(move || {
            let result = builder.start_blocking().map(|server| Server {
                address: server.address().to_string(),
                inner: Some(server),
                queue,
            });
            completer.complete(CallValue::from_result(result.map_err(Into::into)));
        });
        Ok(())
    }

    #[napi(catch_unwind)]
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Shuts the server down gracefully, or simulates a crash.
    #[napi(catch_unwind)]
    pub fn stop(&mut self, id: CallId, graceful: bool) {
        let server = self.inner.take();
        let completer = self.queue.register(id);
        thread::spawn(move || {
            let result = match server {
                Some(server) if graceful => server.stop_blocking(),
                Some(server) => server.kill(),
                None => Ok(()),
            };
            completer.complete(CallValue::from_result(result.map_err(Into::into)));
        });
    }
}

/// Converts options, which have their JavaScript names, and validates them.
fn to_settings(mut options: HashMap<String, OptionValue>) -> Result<Settings> {
    let mut settings = Settings::default();
    for setting in SETTINGS.iter() {
        if let Some((name, value)) = options.remove_entry(&option_name(setting.name)) {
            let text = format_value(setting.kind, &name, value)?;
            settings
                .set(setting.name, &text)
                .map_err(ServerError::from)?;
        }
    }

    settings.check().map_err(ServerError::from)?;
    Ok(settings)
}

/// Checks the type of a value and formats it for [`Settings::set`].
fn format_value(kind: SettingKind, name: &str, value: OptionValue) -> Result<String> {
    use SettingKind::{Bytes, Choice, Flag, Number, Path, Seconds, Secret, Text};

    match (kind, value) {
        (Seconds, Either3::B(millis)) => {
            let rounded = Millis::at_least(to_duration(name, millis)?);
            Ok(format!("{}ms", rounded.0))
        }
        (Number | Bytes, Either3::B(number)) => Ok(number.to_string()),
        (Flag, Either3::C(flag)) => Ok(flag.to_string()),
        (Text | Path | Secret | Choice(_) | Bytes, Either3::A(text)) => Ok(text),
        (_, value) => Err(invalid_type(kind, name, &value)),
    }
}

/// Returns the error for a value of the wrong type, without revealing a secret.
fn invalid_type(kind: SettingKind, name: &str, value: &OptionValue) -> ErrorInfo {
    use SettingKind::{Bytes, Choice, Flag, Number, Path, Seconds, Secret, Text};

    let expected = match kind {
        Seconds | Number => "a number",
        Flag => "a boolean",
        Bytes => "a number or a string",
        Text | Path | Secret | Choice(_) => "a string",
    };
    let actual = match value {
        Either3::A(_) if matches!(kind, Secret) => "string".to_owned(),
        Either3::B(_) if matches!(kind, Secret) => "number".to_owned(),
        Either3::A(text) => format!("string ({text:?})"),
        Either3::B(number) => format!("number ({number})"),
        Either3::C(flag) => format!("boolean ({flag})"),
    };
    ErrorInfo::type_error(format!("{name} must be {expected}, got {actual}"))
}
