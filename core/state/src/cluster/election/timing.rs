//! The election's settings.

use fairlock_protocol::Millis;

/// Timeouts for failure detection, preemption and shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Timing {
    /// The time between heartbeats. Default: 250 ms.
    pub heartbeat_interval: Millis,
    /// How long a peer may be silent before it is considered failed. Default: 1 s.
    pub failure_timeout: Millis,
    /// How long to wait for unreachable peers if no replica is synced. Default: 3 s.
    pub discovery_timeout: Millis,
    /// How long a higher-priority node must be synced before it gets a handoff. Default: 2 s.
    pub preempt_delay: Millis,
    /// The limit for that delay, which doubles with each failure. Default: 5 minutes.
    pub preempt_delay_max: Millis,
    /// The time without failures after which that delay is reset. Default: 10 minutes.
    pub backoff_reset_after: Millis,
    /// How long a stopping node waits for a successor, and then for its clients. Default: 2 s.
    pub drain_timeout: Millis,
    /// Whether to hand off to higher-priority nodes. Default: true.
    pub preempt: bool,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat_interval: Millis(250),
            failure_timeout: Millis(1000),
            discovery_timeout: Millis(3000),
            preempt_delay: Millis(2000),
            preempt_delay_max: Millis(300_000),
            backoff_reset_after: Millis(600_000),
            drain_timeout: Millis(2000),
            preempt: true,
        }
    }
}
