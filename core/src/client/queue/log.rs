//! The log records that a binding has not collected yet.

use fairlock_session::{LogLevel, LogRecord};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::mem;

/// Writes the warnings that concern locks to stderr, for a binding whose language has shut down.
pub fn print_warnings(prefix: &str, records: impl IntoIterator<Item = LogRecord>) {
    for record in records {
        let concerns_lock = record.key.is_some() || record.event == "locks_held";
        if record.level == LogLevel::Warn && concerns_lock {
            let line = format!("{prefix}: {}\n", record.message);
            let _ = io::stderr().write_all(line.as_bytes());
        }
    }
}

/// A bounded queue that counts the records that it drops.
pub struct LogBuffer {
    records: VecDeque<LogRecord>,
    capacity: usize,
    dropped: u64,
}

impl LogBuffer {
    /// Creates a buffer for `capacity` records.
    pub const fn new(capacity: usize) -> Self {
        Self {
            records: VecDeque::new(),
            capacity,
            dropped: 0,
        }
    }

    /// Adds a record, or counts it as dropped if there is no room. A debug record is dropped once
    /// the buffer is half full.
    pub fn push(&mut self, record: &LogRecord) {
        if self.records.len() < record.queue_limit(self.capacity) {
            self.records.push_back(record.clone());
        } else {
            self.dropped += 1;
        }
    }

    /// Removes the oldest record. If the buffer is empty and records have been dropped, returns a
    /// record that reports their number.
    pub fn pop(&mut self) -> Option<LogRecord> {
        if let Some(record) = self.records.pop_front() {
            return Some(record);
        }

        match mem::take(&mut self.dropped) {
            0 => None,
            count => Some(LogRecord::dropped(count)),
        }
    }

    /// Returns whether [`Self::pop`] would return nothing.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.dropped == 0
    }
}
