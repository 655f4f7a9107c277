//! Buffers the log records of all clients until `fairlock._callbacks` passes them to `logging`.

use crate::queue::{Completer, CompletionQueue};
use fairlock::__internal::PerProcess;
use fairlock::{LogLevel, LogRecord, Token};
use pyo3::prelude::*;
use std::mem;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Further records are counted and dropped.
const MAX_RECORDS: usize = 10_000;

// The levels of Python's `logging`.
const DEBUG: u8 = 10;
const INFO: u8 = 20;
const WARNING: u8 = 30;

/// `(level, message, event, key, server, timing)`
type LogTuple = (
    u8,
    String,
    &'static str,
    Option<Vec<u8>>,
    Option<String>,
    // The token, the duration in seconds and the outcome.
    (Option<u64>, Option<f64>, Option<&'static str>),
);

#[derive(Default)]
struct LogBuffer {
    records: Vec<LogTuple>,
    dropped: u64,
    /// Completes when it is dropped.
    listener: Option<Completer>,
}

fn buffer() -> MutexGuard<'static, LogBuffer> {
    static BUFFER: PerProcess<Mutex<LogBuffer>> = PerProcess::new();
    let buffer = BUFFER.get_or_init(Mutex::default);
    buffer.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn push(record: &LogRecord) {
    let LogRecord {
        level,
        message,
        event,
        key,
        server,
        ..
    } = record.clone();
    let level = match level {
        LogLevel::Debug => DEBUG,
        LogLevel::Info => INFO,
        LogLevel::Warn => WARNING,
    };
    let mut buffer = buffer();
    if buffer.records.len() < record.queue_limit(MAX_RECORDS) {
        let seconds = record.duration.map(|duration| duration.as_secs_f64());
        let timing = (record.token.map(Token::get), seconds, record.outcome);
        buffer
            .records
            .push((level, message, event, key, server, timing));
    } else {
        buffer.dropped += 1;
    }
    let listener = buffer.listener.take();
    drop(buffer);
    drop(listener);
}

/// Completes `id` once a record is buffered, or when the next call replaces this listener.
#[pyfunction]
pub(crate) fn notify_log(queue: &CompletionQueue, id: u64) {
    let mut listener = Some(queue.completer(id, Box::new(|py| Ok(py.None()))));
    let mut buffer = buffer();
    if buffer.records.is_empty() {
        mem::swap(&mut buffer.listener, &mut listener);
    }
}

/// Removes all records. Returns them with the number of records that were dropped.
#[pyfunction]
pub(crate) fn drain_log() -> (Vec<LogTuple>, u64) {
    let mut buffer = buffer();
    (
        mem::take(&mut buffer.records),
        mem::take(&mut buffer.dropped),
    )
}
