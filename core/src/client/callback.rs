//! Wraps the application's callbacks so that the I/O thread neither runs nor drops them.
//!
//! The client calls the wrappers on any thread, without holding the state mutex. A wrapper only
//! queues its callback for a [`worker`] thread.

use super::log::OnLog;
use super::runtime;
use crate::worker::{self, COMPLETIONS, LOSSES};
use fairlock_session::{LogRecord, LostReason};
use std::sync::Arc;

pub(super) type LostCallback = Box<dyn FnOnce(LostReason) + Send>;

/// Returns a wrapper that runs `callback` on the thread for loss callbacks.
pub(super) fn on_lost(callback: impl FnOnce(LostReason) + Send + 'static) -> LostCallback {
    let mut callback = DropGuard(Some(callback));
    Box::new(move |reason| {
        if let Some(callback) = callback.0.take() {
            LOSSES.push(move || callback(reason));
        }
    })
}

/// Returns a wrapper that runs `callback` on the log thread.
///
/// If that thread's queue is full, the record is dropped. The count of dropped records is shared by
/// the whole process, and is reported to the next log callback that runs.
pub(super) fn on_log(callback: impl Fn(&LogRecord) + Send + Sync + 'static) -> OnLog {
    let callback = Arc::new(DropGuard(Some(callback)));
    Arc::new(move |record| {
        let limit = record.queue_limit(worker::MAX_QUEUED_LOGS);
        let callback = callback.clone();
        let record = record.clone();
        worker::log_within(limit, move || {
            let Some(callback) = &callback.0 else { return };
            callback(&record);

            let dropped = worker::take_dropped_logs();
            if dropped > 0 {
                callback(&LogRecord::dropped(dropped));
            }
        });

        // The log thread does not wait for completions, so the hold of `OnLog` is empty.
        Box::new(())
    })
}

/// Owns a callback. If it is dropped on the I/O thread, it moves the callback to the completion
/// thread to be dropped there, because the destructors of the callback's captures may block.
struct DropGuard<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Drop for DropGuard<T> {
    fn drop(&mut self) {
        if runtime::on_io_thread()
            && let Some(value) = self.0.take()
        {
            COMPLETIONS.push(|| drop(value));
        }
    }
}
