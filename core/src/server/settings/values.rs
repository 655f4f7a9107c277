//! Parsing and formatting of setting values.

use crate::sys::fs::absolute;
use fairlock_engine::secret::Secret;
use fairlock_protocol::Millis;
use std::path::PathBuf;
use std::time::Duration;

/// The type of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// A string, such as an address.
    Text,
    /// A file or directory path.
    Path,
    /// `true` or `false`.
    Flag,
    /// A non-negative integer.
    Number,
    /// A duration: seconds, or a number with the suffix `ms`, `s`, `m`, `h` or `d`.
    Seconds,
    /// A size in bytes, with an optional `KiB`, `MiB` or `GiB` suffix.
    Bytes,
    /// A secret. Not accepted on the command line, which other processes can read.
    Secret,
    /// One of the listed values.
    Choice(&'static [&'static str]),
}

/// A type that a setting can have.
pub(in crate::server) trait SettingValue: Sized {
    const KIND: SettingKind;

    /// Parses a value. The error describes the expected format.
    fn read(text: &str) -> Result<Self, &'static str>;

    /// Formats the value so that `read` accepts it. Returns `None` if it is unset or a secret.
    fn show(&self) -> Option<String>;

    /// Makes a path absolute. Other values stay as they are.
    fn make_absolute(&mut self) {}
}

impl SettingValue for String {
    const KIND: SettingKind = SettingKind::Text;

    fn read(text: &str) -> Result<Self, &'static str> {
        Ok(text.to_owned())
    }

    fn show(&self) -> Option<String> {
        Some(self.clone())
    }
}

impl SettingValue for PathBuf {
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

    fn make_absolute(&mut self) {
        *self = absolute(self);
    }
}

impl SettingValue for bool {
    const KIND: SettingKind = SettingKind::Flag;

    fn read(text: &str) -> Result<Self, &'static str> {
        text.parse().map_err(|_| "must be `true` or `false`")
    }

    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for u32 {
    const KIND: SettingKind = SettingKind::Number;

    fn read(text: &str) -> Result<Self, &'static str> {
        text.parse()
            .map_err(|_| "must be an integer between 0 and 4294967295")
    }

    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for Duration {
    const KIND: SettingKind = SettingKind::Seconds;

    fn read(text: &str) -> Result<Self, &'static str> {
        Millis::parse_with_unit(text).map(Millis::duration)
    }

    fn show(&self) -> Option<String> {
        Some(self.as_secs_f64().to_string())
    }
}

/// A number of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteSize(pub u64);

/// The suffixes of a [`ByteSize`], largest first.
const BYTE_UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl SettingValue for ByteSize {
    const KIND: SettingKind = SettingKind::Bytes;

    fn read(text: &str) -> Result<Self, &'static str> {
        let (digits, size) = BYTE_UNITS
            .iter()
            .find_map(|&(unit, size)| Some((text.strip_suffix(unit)?, size)))
            .unwrap_or((text, 1));

        digits
            .trim_end()
            .parse::<u64>()
            .ok()
            .and_then(|count| count.checked_mul(size))
            .map(ByteSize)
            .ok_or("must be a number of bytes, such as 8388608 or 8MiB")
    }

    fn show(&self) -> Option<String> {
        for (unit, size) in BYTE_UNITS {
            if self.0 >= size && self.0.is_multiple_of(size) {
                return Some(format!("{}{unit}", self.0 / size));
            }
        }
        Some(self.0.to_string())
    }
}

impl SettingValue for Secret {
    const KIND: SettingKind = SettingKind::Secret;

    fn read(text: &str) -> Result<Self, &'static str> {
        Ok(Secret::new(text))
    }

    fn show(&self) -> Option<String> {
        None
    }
}

/// Defines an enum whose variants are parsed from keywords.
macro_rules! choice {
    (
        $(#[doc = $doc:literal])+
        $name:ident: $expected:literal,
        $($(#[doc = $meaning:literal])+ $variant:ident = $word:literal,)+
    ) => {
        $(#[doc = $doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[doc = $meaning])+ $variant,)+
        }

        impl SettingValue for $name {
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
    LogLevel: "must be `error`, `warn`, `info` or `debug`",
    /// Failed operations.
    Error = "error",
    /// Also conditions that need attention, such as a failover.
    Warn = "warn",
    /// Also routine events, such as role changes and reloads.
    Info = "info",
    /// Also the steps of elections and replication, and every client connection.
    Debug = "debug",
}

choice! {
    /// The durability of a grant when the client receives it.
    JournalSync: "must be `none` or `batch`",
    /// Written to the operating system. Survives a process crash.
    None = "none",
    /// Fsynced, using group commit. Survives power loss.
    Batch = "batch",
}

choice! {
    /// How the nodes of a cluster agree on the active node and its locks.
    ClusterMode: "must be `priority` or `raft`",
    /// Serves while one node runs. Both sides of a partition may grant.
    Priority = "priority",
    /// Serves while a majority is connected. See "Raft mode" in `docs/semantics.md`.
    Raft = "raft",
}

impl<T: SettingValue> SettingValue for Option<T> {
    const KIND: SettingKind = T::KIND;

    fn read(text: &str) -> Result<Self, &'static str> {
        T::read(text).map(Some)
    }

    fn show(&self) -> Option<String> {
        self.as_ref().and_then(T::show)
    }

    fn make_absolute(&mut self) {
        if let Some(value) = self {
            value.make_absolute();
        }
    }
}
