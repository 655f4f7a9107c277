//! The server's log on standard error.

use crate::stderr;
use fairlock::__internal::engine::logging::RateLimiter;
use fairlock::__internal::engine::time::Time;
use fairlock::__internal::{escape_json, escape_line, lease_clock};
use fairlock::server::{LogFormat, LogLevel};
use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::prelude::*;

const OPENRAFT: &str = "openraft";

/// Installs the global subscriber.
pub(crate) fn init(format: LogFormat, level: LogLevel) {
    let level = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
    };
    let debug = level == LevelFilter::DEBUG;

    // The debug level applies only to fairlock: openraft's debug messages include every heartbeat,
    // and those of another library could include a secret. Openraft's other messages appear only at
    // the debug level, because the node itself logs what concerns operators.
    let targets = Targets::new()
        .with_default(level.min(LevelFilter::INFO))
        .with_target("fairlock", level)
        .with_target(OPENRAFT, debug.then_some(Level::INFO));

    let log = tracing_subscriber::fmt()
        .with_writer(move || EscapingWriter(format))
        .with_ansi(false)
        .with_target(debug)
        // The subscriber would write its own errors straight to stderr, which can block.
        .log_internal_errors(false)
        .with_max_level(level);

    let limits = OpenraftLimits::default();
    match format {
        LogFormat::Text => log.finish().with(limits).with(targets).init(),
        LogFormat::Json => {
            let log = log.json().flatten_event(true);
            log.finish().with(limits).with(targets).init()
        }
    }
}

/// Rate-limits each of openraft's messages, which repeat for as long as a member is unreachable.
#[derive(Default)]
struct OpenraftLimits(Mutex<HashMap<Identifier, RateLimiter>>);

impl<S: Subscriber> Layer<S> for OpenraftLimits {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if !metadata.target().starts_with(OPENRAFT) {
            return true;
        }

        let Ok(mut limiters) = self.0.lock() else {
            return false;
        };
        let limiter = limiters.entry(metadata.callsite()).or_default();
        limiter.check(Time(lease_clock())).is_some()
    }
}

/// Escapes whole events, so that no field can forge a line or manipulate a terminal.
struct EscapingWriter(LogFormat);

impl EscapingWriter {
    fn escape(&self, event: &[u8]) -> String {
        let line = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let line = match self.0 {
            LogFormat::Text => escape_line(&line),
            LogFormat::Json => escape_json(&line),
        };
        line + "\n"
    }
}

impl Write for EscapingWriter {
    /// The subscriber passes each event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        stderr::write(self.escape(event));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_events_are_single_printable_lines() {
        // The event contains a newline, a terminal control (CSI) and a right-to-left override.
        // Only its final newline stays unescaped.
        for (format, expected) in [
            (LogFormat::Text, "a\\u{a}\\u{9b}\\u{202e}\n"),
            (LogFormat::Json, "a\\u000a\\u009b\\u202e\n"),
        ] {
            let line = EscapingWriter(format).escape("a\n\u{9b}\u{202e}\n".as_bytes());
            assert_eq!(line, expected);
        }
    }
}
