//! The engine's limits and timeouts.

use fairlock_protocol::Millis;

/// Limits and timeouts. They restrict new requests, but not replicated or merged state.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The bytes in use at which new holders, waiters and observers are rejected.
    pub max_memory: u64,
    /// How long waiters and undelivered grants outlive their connection.
    pub reconnect_grace: Millis,
    /// How long the latest attempt of a finished request is remembered.
    pub dedup_retention: Millis,
    /// The number of requests that the engine processes at once when a connection closes, a queue
    /// is served or the role changes. Later steps process the rest.
    pub cleanup_batch_size: u32,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            max_memory: 4 << 30,
            reconnect_grace: Millis(500),
            dedup_retention: Millis(600_000),
            cleanup_batch_size: 256,
        }
    }
}
