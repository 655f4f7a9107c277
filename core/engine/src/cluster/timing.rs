//! The cluster's timeouts.

use fairlock_protocol::Millis;

/// Timeouts for failure detection, preemption and shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Timing {
    /// The time between heartbeats. Default: a quarter of `failure_timeout`.
    pub heartbeat_interval: Millis,
    /// How long a peer may be silent before it is considered failed. Default: 1 s.
    pub failure_timeout: Millis,
    /// How long to wait for unreachable peers if no replica is synced. Default: 30 s, because
    /// the network of a host that has just booted can take that long to pass packets.
    pub discovery_timeout: Millis,
    /// How long a higher-priority node must be synced before it gets a handoff. Default: twice
    /// `failure_timeout`, but at most `preempt_delay_max`.
    pub preempt_delay: Millis,
    /// The limit for `preempt_delay`, which doubles with each failure. Default: 5 minutes.
    pub preempt_delay_max: Millis,
    /// The time without failures after which `preempt_delay` is reset. Default: 10 minutes.
    pub backoff_reset_after: Millis,
    /// How long a stopping node waits for a successor, and then for its clients. Default: 2 s.
    pub drain_timeout: Millis,
    /// Whether to hand off to higher-priority nodes. Default: true.
    pub preempt: bool,
}

impl Timing {
    /// Derives the timers that must stay in proportion to `failure_timeout`.
    pub fn new(failure_timeout: Millis) -> Timing {
        let preempt_delay_max = Millis(300_000);
        Timing {
            heartbeat_interval: Millis(failure_timeout.0 / 4),
            failure_timeout,
            discovery_timeout: Millis(30_000),
            preempt_delay: Millis(failure_timeout.0 * 2).min(preempt_delay_max),
            preempt_delay_max,
            backoff_reset_after: Millis(600_000),
            drain_timeout: Millis(2000),
            preempt: true,
        }
    }

    /// Returns the shortest wait for a peer that accepts dials but sends nothing.
    ///
    /// Such a peer may be unable to dial this node (Misconfiguration 3). Only its handshake then
    /// shows whether it is active, and this node redials it once per `failure_timeout`. If the
    /// active node fails just before the first redial, the peer may take over only after the second
    /// redial. The wait must therefore outlast the third redial.
    pub(crate) fn silent_peer_timeout(&self) -> Millis {
        Millis(self.failure_timeout.0 * 4)
    }

    /// Returns how long a candidate may fetch missed entries before it serves (Clustering 7).
    pub(crate) fn catch_up_timeout(&self) -> Millis {
        Millis(self.failure_timeout.0 * 10)
    }

    /// Returns how long a grant or a renewal waits for standbys (Clustering 5). It does not grow
    /// with `failure_timeout`, because it must stay well below the shortest renewed lease of 1 s.
    pub(crate) fn standby_timeout(&self) -> Millis {
        self.failure_timeout.min(Millis(250))
    }

    /// Returns how long a request waits for a node to become active (Clustering 11).
    pub fn failover_wait_timeout(&self) -> Millis {
        Millis(self.failure_timeout.0 * 5)
    }
}

impl Default for Timing {
    fn default() -> Timing {
        Timing::new(Millis(1000))
    }
}
