//! The events that a client logs.

use std::sync::Arc;

pub(super) type OnLog = Arc<dyn Fn(&LogRecord) + Send + Sync>;

/// The severity of a [`LogRecord`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LogLevel {
    /// Routine activity, such as a connection attempt.
    Debug,
    /// A reconnect or a change of active node.
    Info,
    /// A lost connection, a lost lock or a failed release.
    Warn,
}

/// An event passed to [`ClientBuilder::on_log`](crate::ClientBuilder::on_log).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogRecord {
    /// The severity.
    pub level: LogLevel,
    /// The kind of event: `connected`, `connect_failed`, `disconnected`, `reconnected`, `failover`,
    /// `outage`, `cluster_mismatch`, `cluster_changed`, `lock_lost`, `release_failed`, `self_wait` or
    /// `log_dropped`.
    pub event: &'static str,
    /// The key concerned, without the client's namespace.
    pub key: Option<Vec<u8>>,
    /// The server concerned, as `host:port`.
    pub server: Option<String>,
    /// A description that includes the key or server. It never contains a secret or an
    /// unprintable character.
    pub message: String,
}

impl LogRecord {
    pub(super) fn dropped(count: u64) -> Self {
        Self {
            level: LogLevel::Warn,
            event: "log_dropped",
            key: None,
            server: None,
            message: format!("dropped {count} log records because the logger is too slow"),
        }
    }

    /// Emits the record as a `tracing` event.
    pub(super) fn trace(&self) {
        let (event, server, message) = (self.event, self.server.as_deref(), &self.message);
        let key = self.key.as_deref().map(String::from_utf8_lossy);
        let key = key.as_deref();
        match self.level {
            LogLevel::Debug => tracing::debug!(event, key, server, "{message}"),
            LogLevel::Info => tracing::info!(event, key, server, "{message}"),
            LogLevel::Warn => tracing::warn!(event, key, server, "{message}"),
        }
    }
}
