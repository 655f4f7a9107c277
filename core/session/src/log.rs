//! The events that a client logs.

use crate::debug::AsText;
use crate::text::escape_line;
use fairlock_protocol::Token;
use std::fmt;
use std::time::Duration;

/// The severity of a [`LogRecord`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LogLevel {
    /// Routine activity, such as a connection attempt, an acquire or a release.
    Debug,
    /// A reconnect or a change of active node.
    Info,
    /// A lost connection, a lost lock or a failed release.
    Warn,
}

/// An event passed to `ClientBuilder::on_log`.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogRecord {
    /// The severity.
    pub level: LogLevel,
    /// The kind of event: `connected`, `connect_failed`, `disconnected`, `reconnected`, `failover`,
    /// `relayed`, `outage`, `cluster_mismatch`, `cluster_changed`, `lock_lost`, `renew_failed`,
    /// `release_failed`, `detach_failed`, `locks_held`, `self_wait`, `holder_disconnected`,
    /// `long_wait`, `reload_failed` or `log_dropped`.
    ///
    /// `ClientBuilder::log_locks` adds `acquire` and `release`.
    pub event: &'static str,
    /// The key concerned, without the client's namespace.
    pub key: Option<Vec<u8>>,
    /// The server concerned, as `host:port`.
    pub server: Option<String>,
    /// A description that includes the key or server. It never contains a secret or an
    /// unprintable character.
    pub message: String,
    /// The token of the grant, for `lock_lost`, `release` and a successful `acquire`.
    pub token: Option<Token>,
    /// The time that an `acquire` waited, or for which the key of a `release` was held.
    pub duration: Option<Duration>,
    /// How an `acquire` ended: `granted`, `not_acquired` (without waiting), `timeout`, `cancelled`
    /// or `failed`. Why a hold ended in a `release`: `released`, `detached`, or the
    /// [`LostReason`](crate::LostReason) in lower case.
    pub outcome: Option<&'static str>,
}

impl LogRecord {
    #[doc(hidden)]
    pub fn new(level: LogLevel, event: &'static str, message: &str) -> Self {
        Self {
            level,
            event,
            key: None,
            server: None,
            // A message may quote a server.
            message: escape_line(message),
            token: None,
            duration: None,
            outcome: None,
        }
    }

    #[doc(hidden)]
    pub fn dropped(count: u64) -> Self {
        let message = format!("dropped {count} log records because the logger is too slow");
        Self::new(LogLevel::Warn, "log_dropped", &message)
    }

    /// Returns how many of a queue's `capacity` records may be waiting when this one is added.
    ///
    /// Debug records can be as frequent as requests, and must leave room for warnings.
    #[doc(hidden)]
    #[must_use]
    pub fn queue_limit(&self, capacity: usize) -> usize {
        match self.level {
            LogLevel::Debug => capacity / 2,
            LogLevel::Info | LogLevel::Warn => capacity,
        }
    }
}

impl fmt::Debug for LogRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogRecord")
            .field("level", &self.level)
            .field("event", &self.event)
            .field("key", &self.key.as_deref().map(AsText))
            .field("server", &self.server)
            .field("message", &self.message)
            .field("token", &self.token)
            .field("duration", &self.duration)
            .field("outcome", &self.outcome)
            .finish()
    }
}
