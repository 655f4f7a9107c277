//! The log callback of a client.

use crate::callback::{UserData, WaitGroup, invoke};
use crate::types::nul_terminated;
use fairlock::{ClientBuilder, LogLevel, Token};
use std::ffi::{c_char, c_void};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The severity of a log message.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum fairlock_log_level {
    /// Routine activity, such as a connection attempt, an acquire or a release.
    FAIRLOCK_LOG_DEBUG = 1,
    /// A reconnect or a change of active node.
    FAIRLOCK_LOG_INFO = 2,
    /// A lost connection, a lost lock or a failed release.
    FAIRLOCK_LOG_WARN = 3,
}

/// A log record. Later versions may add fields at the end.
#[repr(C)]
pub struct fairlock_log_record {
    /// The severity.
    pub level: fairlock_log_level,
    /// One of "connected", "connect_failed", "disconnected", "reconnected", "failover", "outage",
    /// "lock_lost", "renew_failed", "release_failed", "detach_failed", "locks_held", "long_wait",
    /// "self_wait", "holder_disconnected", "reload_failed", "cluster_mismatch", "cluster_changed",
    /// "relayed", or "log_dropped" if the callback was too slow for 1,024 queued messages.
    /// `log_locks` adds "acquire" and "release".
    pub event: *const c_char,
    /// A description that includes the key or server.
    pub message: *const c_char,
    /// The key concerned, without the namespace and followed by a NUL, or NULL.
    pub key: *const c_char,
    /// The length of the key in bytes, without the NUL.
    pub key_length: usize,
    /// The token of a "lock_lost", a "release" or a successful "acquire", or else 0.
    pub token: u64,
    /// The wait of an "acquire" or the hold time of a "release", or else 0.
    pub duration_ms: f64,
    /// For "acquire": "granted", "not_acquired", "timeout", "cancelled" or "failed". For "release":
    /// "released", "detached", "expired", "taken", "unconfirmed" or "closed". Otherwise "".
    pub outcome: *const c_char,
}

/// Receives a log record. The record and its strings are valid until the callback returns.
pub type fairlock_log_callback =
    Option<unsafe extern "C" fn(data: *mut c_void, record: *const fairlock_log_record)>;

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

    /// Makes the client pass its log records to `callback`, or discard them if that is NULL.
    pub(crate) fn install(
        self,
        builder: ClientBuilder,
        callback: fairlock_log_callback,
        data: UserData,
    ) -> ClientBuilder {
        let Some(callback) = callback else {
            // The Rust client would print some warnings to descriptor 2, which a daemon may have
            // closed and reused for a file or a socket.
            return builder.on_log_inline(|_| ());
        };

        builder.on_log(move |record| {
            let level = match record.level {
                LogLevel::Debug => fairlock_log_level::FAIRLOCK_LOG_DEBUG,
                LogLevel::Info => fairlock_log_level::FAIRLOCK_LOG_INFO,
                LogLevel::Warn => fairlock_log_level::FAIRLOCK_LOG_WARN,
            };

            // These buffers own the strings that the C record points to.
            let event = nul_terminated(record.event);
            let message = nul_terminated(&record.message);
            let key = record.key.as_ref().map(nul_terminated);
            let outcome = nul_terminated(record.outcome.unwrap_or_default());
            let c_record = fairlock_log_record {
                level,
                event: event.as_ptr().cast(),
                message: message.as_ptr().cast(),
                key: key.as_ref().map_or(ptr::null(), |key| key.as_ptr().cast()),
                key_length: record.key.as_ref().map_or(0, Vec::len),
                token: record.token.map_or(0, Token::get),
                duration_ms: record.duration.unwrap_or_default().as_secs_f64() * 1e3,
                outcome: outcome.as_ptr().cast(),
            };

            // Count the callback before checking `stopped`, so that closing either waits for it or
            // prevents it.
            let _pending = self.callbacks.add();
            invoke(|| {
                if !self.stopped.load(SeqCst) {
                    // SAFETY: `data` is valid as long as `on_log_data` requires. Closing stops the
                    // logger and then, unless it runs in a callback, waits for `callbacks`.
                    unsafe { callback(data.get(), &c_record) };
                }
            });
        })
    }

    /// Drops later records. A callback that is already running continues.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, SeqCst);
    }
}
