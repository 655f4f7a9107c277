//! The log callback of a client.

use crate::callback::{UserData, WaitGroup};
use crate::types::nul_terminated;
use fairlock::{ClientBuilder, LogLevel};
use std::ffi::{c_char, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The severity of a log message.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum fairlock_log_level {
    /// Routine activity, such as a connection attempt.
    FAIRLOCK_LOG_DEBUG = 1,
    /// A reconnect or a change of active node.
    FAIRLOCK_LOG_INFO = 2,
    /// A lost connection, a lost lock or a failed release.
    FAIRLOCK_LOG_WARN = 3,
}

/// Receives a log message. The strings are valid until it returns.
///
/// `event` is "connected", "connect_failed", "disconnected", "reconnected", "failover", "outage",
/// "lock_lost", "release_failed", "self_wait",
/// "cluster_mismatch", "cluster_changed", or "log_dropped" if this
/// callback was too slow for 1,024 queued messages.
pub type fairlock_log_callback = Option<
    unsafe extern "C" fn(
        data: *mut c_void,
        level: fairlock_log_level,
        event: *const c_char,
        message: *const c_char,
    ),
>;

/// Forwards a client's log records to C until it is stopped.
#[derive(Clone)]
pub(crate) struct Logger {
    callbacks: WaitGroup,
    stopped: Arc<AtomicBool>,
}

impl Logger {
    /// Running log callbacks are counted in `callbacks`.
    pub(crate) fn new(callbacks: WaitGroup) -> Self {
        Self {
            callbacks,
            stopped: Arc::default(),
        }
    }

    pub(crate) fn install(
        self,
        builder: ClientBuilder,
        callback: fairlock_log_callback,
        data: UserData,
    ) -> ClientBuilder {
        let Some(callback) = callback else {
            return builder;
        };
        builder.on_log(move |record| {
            let level = match record.level {
                LogLevel::Debug => fairlock_log_level::FAIRLOCK_LOG_DEBUG,
                LogLevel::Info => fairlock_log_level::FAIRLOCK_LOG_INFO,
                LogLevel::Warn => fairlock_log_level::FAIRLOCK_LOG_WARN,
            };
            let event = nul_terminated(record.event);
            let message = nul_terminated(&record.message);
            let (event, message) = (event.as_ptr().cast(), message.as_ptr().cast());
            self.callbacks.add().run(|| {
                if !self.stopped.load(SeqCst) {
                    // SAFETY: `data` is valid as long as `on_log_data` requires. Closing stops the
                    // logger and then, unless it runs in a callback, waits for `callbacks`.
                    unsafe { callback(data.get(), level, event, message) };
                }
            });
        })
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, SeqCst);
    }
}
