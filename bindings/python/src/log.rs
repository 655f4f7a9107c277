//! Buffers the log records of all clients until `fairlock._callbacks` passes them to `logging`.

use crate::queue::{CompletionQueue, DeferredResult};
use fairlock::__internal::PerProcess;
use fairlock::__internal::queue::{Completer, LogBuffer, print_warnings};
use fairlock::{LogLevel, LogRecord, Token};
use pyo3::prelude::*;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{iter, mem};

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

struct PendingLogs {
    buffer: LogBuffer,
    listener: Option<Completer<DeferredResult>>,
}

fn pending() -> MutexGuard<'static, PendingLogs> {
    static PENDING: PerProcess<Mutex<PendingLogs>> = PerProcess::new();
    let pending = PENDING.get_or_init(|| {
        Mutex::new(PendingLogs {
            buffer: LogBuffer::new(MAX_RECORDS),
            listener: None,
        })
    });
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}

fn notify(listener: Option<Completer<DeferredResult>>) {
    if let Some(listener) = listener {
        listener.complete(DeferredResult::none());
    }
}

pub(crate) fn push(record: &LogRecord) {
    let mut pending = pending();
    pending.buffer.push(record);
    let listener = pending.listener.take();
    drop(pending);
    notify(listener);
}

/// Completes `id` once a record is buffered, or when the next call replaces this listener.
#[pyfunction]
pub(crate) fn notify_log(queue: &CompletionQueue, id: u64) {
    let mut listener = Some(queue.0.register(id));
    let mut pending = pending();
    if pending.buffer.is_empty() {
        mem::swap(&mut pending.listener, &mut listener);
    }
    drop(pending);
    notify(listener);
}

/// Removes all records.
#[pyfunction]
pub(crate) fn drain_log() -> Vec<LogTuple> {
    take_records().map(to_tuple).collect()
}

/// Prints the warnings that came too late for `logging`.
pub(crate) fn print_remaining() {
    print_warnings("fairlock", take_records());
}

fn take_records() -> impl Iterator<Item = LogRecord> {
    let mut buffer = mem::replace(&mut pending().buffer, LogBuffer::new(MAX_RECORDS));
    iter::from_fn(move || buffer.pop())
}

fn to_tuple(record: LogRecord) -> LogTuple {
    let level = match record.level {
        LogLevel::Debug => DEBUG,
        LogLevel::Info => INFO,
        LogLevel::Warn => WARNING,
    };
    let seconds = record.duration.map(|duration| duration.as_secs_f64());
    let timing = (record.token.map(Token::get), seconds, record.outcome);
    (
        level,
        record.message,
        record.event,
        record.key,
        record.server,
        timing,
    )
}
