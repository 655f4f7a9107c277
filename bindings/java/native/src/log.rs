//! The log records of one client, which `ClientLog.java` fetches in batches.
//!
//! The core adds records to a bounded buffer through a [`LogWriter`]. Java's request `log.next`
//! completes as soon as the buffer has records. Java *publishes* them by passing them to its
//! logger, and then requests the next batch.

use crate::queue::{Outcome, QUEUE};
use crate::table::{Table, access};
use crate::wire::{Encode, Encoder};
use fairlock::__internal::queue::{Completer, CompletionId, LogBuffer, print_warnings};
use fairlock::LogRecord;
use std::sync::{Arc, Mutex};
use std::{iter, mem};

const MAX_QUEUED_RECORDS: usize = 1024;

static LOGS: Table<Arc<Mutex<Log>>> = Table::new();

struct Log {
    records: LogBuffer,
    /// The latest batch, until Java requests the next one and so shows that it has published this
    /// one. If the JVM exits first, [`print_remaining_after`] prints the batch's warnings, unless
    /// it was the final batch, after which the log is freed.
    unpublished: Vec<LogRecord>,
    /// Java's pending request for the next batch.
    request: Option<Completer<Outcome>>,
    /// Whether the writer has been dropped, so that no more records will arrive.
    ended: bool,
}

impl Log {
    /// Completes Java's pending request, if any, once there are records or the log has ended. After
    /// the final batch, this frees the log's `number`.
    fn flush(&mut self, number: u64) {
        if self.records.is_empty() && !self.ended {
            return;
        }
        let Some(request) = self.request.take() else {
            return;
        };

        self.unpublished = iter::from_fn(|| self.records.pop()).collect();
        request.complete(Outcome::of(Batch {
            records: &self.unpublished,
            ended: self.ended,
        }));

        if self.ended {
            LOGS.remove(number);
        }
    }
}

/// The result of `log.next`.
struct Batch<'a> {
    records: &'a [LogRecord],
    ended: bool,
}

impl Encode for Batch<'_> {
    fn encode(&self, out: &mut Encoder) {
        out.field("records", self.records);
        out.field("ended", self.ended);
    }
}

/// Adds records to a log, and ends the log when it is dropped. The core drops it once the client
/// and all its locks are gone.
pub(crate) struct LogWriter {
    number: u64,
    log: Arc<Mutex<Log>>,
}

impl LogWriter {
    pub(crate) fn new() -> Self {
        let log = Arc::new(Mutex::new(Log {
            records: LogBuffer::new(MAX_QUEUED_RECORDS),
            unpublished: Vec::new(),
            request: None,
            ended: false,
        }));
        let number = LOGS.insert(log.clone());
        Self { number, log }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn write(&self, record: &LogRecord) {
        let mut log = access(&self.log);
        log.records.push(record);
        log.flush(self.number);
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        let mut log = access(&self.log);
        log.ended = true;
        log.flush(self.number);
    }
}

/// Completes with the next batch of records.
pub(crate) fn next(id: CompletionId, number: u64) {
    let log = LOGS.get(number).expect("the log has ended");
    let mut log = access(&log);

    log.unpublished = Vec::new();
    log.request = Some(QUEUE.register(id));
    log.flush(number);
}

/// Runs `close` once the JVM has stopped, then prints the warnings that Java has not published.
pub(crate) fn print_remaining_after(close: impl FnOnce()) {
    let logs = LOGS.all();
    // Java no longer polls, so a batch that is sent now would never be published. Drop the
    // pending requests, so that the records that `close` causes stay in their buffers.
    for log in &logs {
        access(log).request = None;
    }

    close();

    for log in &logs {
        let mut log = access(log);
        print_warnings("fairlock", mem::take(&mut log.unpublished));
        print_warnings("fairlock", iter::from_fn(|| log.records.pop()));
    }
}

/// Frees the log of a client that could not be created, which Java will never read.
pub(crate) fn free(number: u64) {
    LOGS.remove(number);
}
