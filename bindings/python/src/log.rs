//! Buffers the log records of all clients until `fairlock._callbacks` passes them to `logging`.

use crate::queue::{CompletionQueue, DeferredResult};
use crate::records;
use fairlock::__internal::queue::{Completer, LogBuffer, print_warnings};
use fairlock::__internal::{PerProcess, lock_at_exit};
use fairlock::LogRecord;
use pyo3::prelude::*;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{iter, mem};

/// The capacity of the buffer. Records that do not fit are counted and dropped.
const MAX_RECORDS: usize = 10_000;

struct PendingLogs {
    buffer: LogBuffer,
    /// Completes when the next record is buffered.
    listener: Option<Completer<DeferredResult>>,
}

/// Returns the records of this process. A forked child starts without any.
fn pending() -> &'static Mutex<PendingLogs> {
    static PENDING: PerProcess<Mutex<PendingLogs>> = PerProcess::new();

    PENDING.get_or_init(|| {
        Mutex::new(PendingLogs {
            buffer: LogBuffer::new(MAX_RECORDS),
            listener: None,
        })
    })
}

fn lock_pending() -> MutexGuard<'static, PendingLogs> {
    pending().lock().unwrap_or_else(PoisonError::into_inner)
}

fn notify(listener: Option<Completer<DeferredResult>>) {
    if let Some(listener) = listener {
        listener.complete(DeferredResult::none());
    }
}

/// Buffers `record` and notifies the listener.
pub(crate) fn push(record: &LogRecord) {
    let mut pending = lock_pending();
    pending.buffer.push(record);
    let listener = pending.listener.take();
    drop(pending);

    notify(listener);
}

/// Completes `id` once a record is buffered, or when the next call replaces this listener.
#[pyfunction]
pub(crate) fn notify_log(queue: &CompletionQueue, id: u64) {
    let listener = queue.0.register(id);

    let mut pending = lock_pending();
    let ready = if pending.buffer.is_empty() {
        pending.listener.replace(listener)
    } else {
        Some(listener)
    };
    drop(pending);

    notify(ready);
}

/// Removes and returns all buffered records.
#[pyfunction]
pub(crate) fn drain_log() -> Vec<records::LogRecord> {
    let records = take_records(lock_pending());
    records.map(records::LogRecord::from).collect()
}

/// Prints the warnings that came too late for `logging`.
pub(crate) fn print_remaining() {
    if let Some(pending) = lock_at_exit(pending()) {
        print_warnings("fairlock", take_records(pending));
    }
}

/// Removes all records, and unlocks the mutex before the caller handles them.
fn take_records(mut pending: MutexGuard<'static, PendingLogs>) -> impl Iterator<Item = LogRecord> {
    let mut buffer = mem::replace(&mut pending.buffer, LogBuffer::new(MAX_RECORDS));
    iter::from_fn(move || buffer.pop())
}
