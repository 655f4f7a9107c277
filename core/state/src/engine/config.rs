//! The engine's limits and timeouts.

use fairlock_protocol::Millis;

/// Limits and timeouts. They restrict new requests, but not replicated or merged state.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The maximum number of keys that have a holder or a waiter.
    pub max_keys: u32,
    /// The number of holders at which shared locks and permits are rejected.
    pub max_holders: u32,
    /// The number of holders of one key at which further requests wait.
    pub max_holders_per_key: u32,
    /// The maximum number of observers.
    pub max_observers: u32,
    /// The maximum number of observers of one connection.
    pub max_observers_per_connection: u32,
    /// The maximum length of one queue.
    pub max_waiters_per_key: u32,
    /// The maximum number of waiters.
    pub max_waiters: u32,
    /// The maximum number of waiters of one connection.
    pub max_waiters_per_connection: u32,
    /// How long waiters and undelivered grants outlive their connection.
    pub reconnect_grace: Millis,
    /// How long the latest attempt of a finished request is remembered.
    pub dedup_retention: Millis,
    /// The capacity of the deduplication cache.
    pub max_dedup_entries: u32,
    /// How many requests one call processes when a connection closes, a queue is served or the
    /// role changes.
    pub cleanup_batch_size: u32,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            max_keys: 10_000_000,
            max_holders: 10_000_000,
            max_holders_per_key: 100_000,
            max_observers: 1_000_000,
            max_observers_per_connection: 10_000,
            max_waiters_per_key: 100_000,
            max_waiters: 10_000_000,
            max_waiters_per_connection: 100_000,
            reconnect_grace: Millis(500),
            dedup_retention: Millis(600_000),
            max_dedup_entries: 1_000_000,
            cleanup_batch_size: 256,
        }
    }
}
