//! Parsing and formatting of setting values.

use super::SettingKind;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// A secret, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Creates a secret from raw bytes.
    pub fn new(secret: impl Into<Vec<u8>>) -> Secret {
        Secret(secret.into())
    }

    /// Compares `given` with the secret in constant time.
    #[must_use]
    pub fn matches(&self, given: &[u8]) -> bool {
        let mut difference = u8::from(self.0.len() != given.len());
        for (index, expected) in self.0.iter().enumerate() {
            // Pad short input, so that the time depends only on the secret's length.
            difference |= expected ^ given.get(index).copied().unwrap_or(!*expected);
        }
        std::hint::black_box(difference) == 0
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// How long the server busy-polls for requests before sleeping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BusyPoll {
    /// Poll while recent polls have found requests and the CPU is not contended.
    #[default]
    Auto,
    /// Never poll.
    Off,
    /// Poll for this many microseconds after each request.
    Micros(u32),
}

/// A type that a setting can have.
pub(super) trait Value: Sized {
    const KIND: SettingKind;
    /// Parses a value. The error describes the expected format.
    fn read(text: &str) -> Result<Self, &'static str>;
    /// Formats the value so that `read` accepts it.
    fn show(&self) -> Option<String>;
}

impl Value for String {
    const KIND: SettingKind = SettingKind::Text;
    fn read(text: &str) -> Result<Self, &'static str> {
        Ok(text.to_owned())
    }
    fn show(&self) -> Option<String> {
        Some(self.clone())
    }
}

impl Value for PathBuf {
    const KIND: SettingKind = SettingKind::Path;
    fn read(text: &str) -> Result<Self, &'static str> {
        if text.is_empty() {
            return Err("must be a path");
        }
        Ok(PathBuf::from(text))
    }
    fn show(&self) -> Option<String> {
        Some(self.display().to_string())
    }
}

impl Value for bool {
    const KIND: SettingKind = SettingKind::Flag;
    fn read(text: &str) -> Result<Self, &'static str> {
        text.parse().map_err(|_| "must be `true` or `false`")
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl Value for u32 {
    const KIND: SettingKind = SettingKind::Number;
    fn read(text: &str) -> Result<Self, &'static str> {
        text.parse()
            .map_err(|_| "must be an integer between 0 and 4294967295")
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl Value for Duration {
    const KIND: SettingKind = SettingKind::Seconds;
    fn read(text: &str) -> Result<Self, &'static str> {
        let seconds =
            f64::from_str(text).map_err(|_| "must be a number of seconds, such as 0.5")?;
        let micros = (seconds * 1e6).round();
        if !(0.0..1e15).contains(&micros) {
            return Err("must be a non-negative number of seconds below 1000000000");
        }
        Ok(Duration::from_micros(micros as u64))
    }
    fn show(&self) -> Option<String> {
        Some(self.as_secs_f64().to_string())
    }
}

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl Value for Bytes {
    const KIND: SettingKind = SettingKind::Bytes;
    fn read(text: &str) -> Result<Self, &'static str> {
        let units = [
            ("KiB", 1 << 10),
            ("MiB", 1 << 20),
            ("GiB", 1 << 30),
            ("", 1),
        ];
        let (digits, unit) = units
            .iter()
            .find_map(|(unit, size)| {
                text.strip_suffix(unit)
                    .map(|digits| (digits.trim_end(), *size))
            })
            .expect("the empty suffix always matches");
        digits
            .parse::<u64>()
            .ok()
            .and_then(|count| count.checked_mul(unit))
            .map(Bytes)
            .ok_or("must be a number of bytes, such as 8388608 or 8MiB")
    }
    fn show(&self) -> Option<String> {
        let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
        let unit = units
            .iter()
            .find(|(_, size)| self.0 >= *size && self.0.is_multiple_of(*size));
        Some(unit.map_or_else(
            || self.0.to_string(),
            |(unit, size)| format!("{}{unit}", self.0 / size),
        ))
    }
}

impl Value for Secret {
    const KIND: SettingKind = SettingKind::Secret;
    fn read(text: &str) -> Result<Self, &'static str> {
        Ok(Secret::new(text))
    }
    fn show(&self) -> Option<String> {
        None
    }
}

impl Value for BusyPoll {
    const KIND: SettingKind = SettingKind::BusyPoll;
    fn read(text: &str) -> Result<Self, &'static str> {
        match text {
            "auto" => Ok(BusyPoll::Auto),
            "off" => Ok(BusyPoll::Off),
            _ => text
                .parse()
                .map(BusyPoll::Micros)
                .map_err(|_| "must be `auto`, `off` or a number of microseconds"),
        }
    }
    fn show(&self) -> Option<String> {
        Some(match self {
            BusyPoll::Auto => "auto".to_owned(),
            BusyPoll::Off => "off".to_owned(),
            BusyPoll::Micros(micros) => micros.to_string(),
        })
    }
}

/// Defines an enum whose variants are parsed from keywords.
macro_rules! choice {
    ($(#[doc = $doc:literal])+ $name:ident: $expected:literal, $($(#[doc = $meaning:literal])+ $variant:ident = $word:literal,)+) => {
        $(#[doc = $doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[doc = $meaning])+ $variant,)+
        }

        impl Value for $name {
            const KIND: SettingKind = SettingKind::Choice(&[$($word),+]);
            fn read(text: &str) -> Result<Self, &'static str> {
                match text {
                    $($word => Ok($name::$variant),)+
                    _ => Err($expected),
                }
            }
            fn show(&self) -> Option<String> {
                Some(match self {
                    $($name::$variant => $word.to_owned(),)+
                })
            }
        }
    };
}

choice! {
    /// The TLS client certificate policy.
    ClientAuth: "must be `off`, `optional` or `required`",
    /// Do not request a certificate.
    Off = "off",
    /// Verify a certificate if the client presents one.
    Optional = "optional",
    /// Reject clients without a valid certificate.
    Required = "required",
}

choice! {
    /// The log output format.
    LogFormat: "must be `text` or `json`",
    /// One line of text per event.
    Text = "text",
    /// One JSON object per line.
    Json = "json",
}

choice! {
    /// The minimum log level.
    LogLevel: "must be `error`, `warn` or `info`",
    /// Failed operations.
    Error = "error",
    /// Also conditions that need attention, such as a failover.
    Warn = "warn",
    /// Also routine events, such as role changes and reloads.
    Info = "info",
}

/// The durability of a grant when the client receives it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JournalSync {
    /// Written to the operating system. Survives a process crash.
    #[default]
    None,
    /// Fsynced, using group commit. Survives power loss.
    Batch,
}

impl Value for JournalSync {
    const KIND: SettingKind = SettingKind::Choice(&["none", "batch"]);
    fn read(text: &str) -> Result<Self, &'static str> {
        match text {
            "none" => Ok(JournalSync::None),
            "batch" => Ok(JournalSync::Batch),
            _ => Err("must be `none` or `batch`"),
        }
    }
    fn show(&self) -> Option<String> {
        let text = match self {
            JournalSync::None => "none",
            JournalSync::Batch => "batch",
        };
        Some(text.to_owned())
    }
}

impl<T: Value> Value for Option<T> {
    const KIND: SettingKind = T::KIND;
    fn read(text: &str) -> Result<Self, &'static str> {
        T::read(text).map(Some)
    }
    fn show(&self) -> Option<String> {
        self.as_ref().and_then(T::show)
    }
}
