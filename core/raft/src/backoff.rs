//! The time for which a node declines to take over after it has failed as a successor or a leader.
//!
//! Every attempt to take over interrupts service, so a node that keeps failing must wait longer
//! each time. The node reports its backoff in probes, and the leader then chooses another
//! successor. Because the failed node keeps this state itself, it outlasts a change of leader.

use std::time::Duration;
use tokio::time::Instant;

/// The longest backoff, and the longest delay of a preemption.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(300);

/// A nominated node has failed if it does not lead within this many failure timeouts.
const NOMINATION_TIMEOUT_FACTOR: u32 = 2;
/// Each delay is this many times the sum of the previous delay and one failure timeout.
const GROWTH_FACTOR: u32 = 4;

/// One period in which this node declines to take over.
#[derive(Clone, Copy)]
struct Delay {
    length: Duration,
    end: Instant,
}

/// This node's backoff. The node is *nominated* when a leader names it as its successor.
pub(crate) struct Backoff {
    failure_timeout: Duration,
    /// When the leader named this node as its successor, until the outcome is known.
    nominated_at: Option<Instant>,
    /// The current or most recent delay.
    last: Option<Delay>,
}

impl Backoff {
    pub(crate) fn new(failure_timeout: Duration) -> Self {
        Self {
            failure_timeout,
            nominated_at: None,
            last: None,
        }
    }

    /// Returns whether this node must not be chosen as a successor.
    pub(crate) fn is_active(&self) -> bool {
        self.nominated_at.is_some() || self.last.is_some_and(|delay| Instant::now() < delay.end)
    }

    /// Records that the leader has named this node as its successor.
    pub(crate) fn nominate(&mut self) {
        self.nominated_at.get_or_insert_with(Instant::now);
    }

    /// Ends a pending nomination if this node now leads, or if it has not won in time. The latter
    /// counts as a failure, and starts a delay.
    pub(crate) fn update(&mut self, is_leader: bool) {
        let Some(nominated_at) = self.nominated_at else {
            return;
        };

        if is_leader {
            self.nominated_at = None;
        } else if nominated_at.elapsed() >= self.failure_timeout * NOMINATION_TIMEOUT_FACTOR {
            self.nominated_at = None;
            self.extend();
        }
    }

    /// Records a failure, and starts a delay that is longer than the last, up to [`MAX_DELAY`].
    ///
    /// The growth starts over once the last delay has been over for [`MAX_DELAY`]. Winning an
    /// election does not reset it, because a node that wins may still fail to commit.
    pub(crate) fn extend(&mut self) {
        let recent = self.last.filter(|delay| delay.end.elapsed() < MAX_DELAY);
        let previous = recent.map_or(Duration::ZERO, |delay| delay.length);

        let length = ((previous + self.failure_timeout) * GROWTH_FACTOR).min(MAX_DELAY);
        let end = Instant::now() + length;
        self.last = Some(Delay { length, end });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn failed_successor_is_passed_over_for_up_to_five_minutes() {
        let second = Duration::from_secs(1);
        let mut backoff = Backoff::new(second);

        // The delays are in seconds. Each is four times the sum of the previous delay and the
        // failure timeout, up to the maximum.
        for delay in [4, 20, 84, 300, 300] {
            // The node is nominated, but does not lead within two failure timeouts.
            backoff.nominate();
            advance(2 * second).await;
            backoff.update(false);

            // The backoff lasts for exactly `delay`.
            advance((delay - 1) * second).await;
            assert!(backoff.is_active(), "{delay}");

            advance(second).await;
            assert!(!backoff.is_active(), "{delay}");
        }
    }
}
