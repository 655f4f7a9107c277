//! Passes a client's log records to `tracing`, unless the application has a callback for them.

use fairlock_session::{LogLevel, LogRecord};
use std::io::{self, Write};
use std::sync::Arc;
use tracing::subscriber::NoSubscriber;

/// Queues a log record for delivery, and returns a *hold*.
///
/// The client drops the hold after it has run the completions and loss listeners that accompany the
/// record. The Node.js binding uses this to deliver a loss before the record about it.
pub(super) type OnLog = Arc<dyn Fn(&LogRecord) -> Box<dyn Send> + Send + Sync>;

/// Returns whether `tracing` accepts the debug events of [`trace`].
pub(super) fn traces_debug() -> bool {
    tracing::enabled!(tracing::Level::DEBUG)
}

fn has_subscriber() -> bool {
    tracing::dispatcher::get_default(|dispatch| !dispatch.is::<NoSubscriber>())
}

/// Emits `record` as a `tracing` event. Without a subscriber, essential warnings go to stderr.
pub(super) fn trace(record: &LogRecord) {
    let event = record.event;
    let message = &record.message;

    // Without these warnings, a program could hang, or lose its locks in a failover, for no visible
    // reason. So they are printed even if the program has not set up `tracing`.
    let is_essential = matches!(
        event,
        "connect_failed" | "holder_disconnected" | "long_wait" | "outage"
    );
    if is_essential && record.level == LogLevel::Warn && !has_subscriber() {
        let _ = writeln!(io::stderr(), "fairlock: {message}");
    }

    let server = record.server.as_deref();
    let key = record.key.as_deref().map(String::from_utf8_lossy);
    let key = key.as_deref();
    // The token is logged as a string, because many JSON parsers round numbers above 2^53.
    let token = record.token.map(tracing::field::display);

    match record.level {
        LogLevel::Debug => {
            let outcome = record.outcome;
            let seconds = record.duration.map(|duration| duration.as_secs_f64());
            tracing::debug!(event, key, server, token, seconds, outcome, "{message}");
        }
        LogLevel::Info => tracing::info!(event, key, server, "{message}"),
        LogLevel::Warn => tracing::warn!(event, key, server, token, "{message}"),
    }
}
