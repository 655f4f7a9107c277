//! Delays the preemption by a node that keeps failing as the leader (Raft mode 7).
//!
//! A high-priority node that returns *preempts* the leader: the leader hands off to it. If it then
//! crashes again, each return interrupts the service. Its own [backoff](crate::backoff) does not
//! help, because a crash erases that. So the other members count its failures, and the leader waits
//! longer before each preemption.

use crate::backoff::MAX_DELAY;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A member's failures are forgotten this long after the last one.
const RESET_AFTER: Duration = Duration::from_secs(600);

/// A member that this node has seen leading.
#[derive(Clone, Copy)]
struct Leader {
    id: u64,
    /// When this node learned that the member leads.
    since: Instant,
}

/// How often one member has lost the leadership without transferring it.
struct Failures {
    count: u32,
    last_at: Instant,
}

/// The recent failures of each member as the leader.
#[derive(Default)]
pub(crate) struct Failovers {
    /// The last known leader.
    leader: Option<Leader>,
    /// The failures by member ID.
    failures: BTreeMap<u64, Failures>,
}

impl Failovers {
    /// Records the current leader. If the leader has changed, counts a failure of the previous one,
    /// unless a transfer was announced while that member led. `transfer_began_at` is the time of
    /// the last such announcement.
    pub(crate) fn observe(&mut self, leader: u64, transfer_began_at: Option<Instant>) {
        self.failures
            .retain(|_, failures| failures.last_at.elapsed() < RESET_AFTER);

        let now = Instant::now();
        if let Some(previous) = self.leader {
            if previous.id == leader {
                return;
            }

            let has_transferred = transfer_began_at.is_some_and(|time| time > previous.since);
            if !has_transferred {
                let failures = Failures {
                    count: self.count(previous.id) + 1,
                    last_at: now,
                };
                self.failures.insert(previous.id, failures);
            }
        }

        self.leader = Some(Leader {
            id: leader,
            since: now,
        });
    }

    /// Returns how long `member` must be synced before it may preempt the leader: `base`, doubled
    /// for each recent failure after the first, and at most [`MAX_DELAY`].
    pub(crate) fn preempt_delay(&self, member: u64, base: Duration) -> Duration {
        let doublings = self.count(member).saturating_sub(1);
        let factor = 2_u32.saturating_pow(doublings);
        base.saturating_mul(factor).min(MAX_DELAY)
    }

    fn count(&self, member: u64) -> u32 {
        self.failures
            .get(&member)
            .map_or(0, |failures| failures.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const BASE: Duration = Duration::from_secs(2);

    /// Lets member 1 replace member 0, and returns the delay of member 0 in seconds.
    async fn replace(failovers: &mut Failovers, by_transfer: bool) -> u64 {
        failovers.observe(0, Some(Instant::now()));
        advance(BASE).await;
        failovers.observe(1, by_transfer.then(Instant::now));
        failovers.preempt_delay(0, BASE).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn delay_doubles_with_failures_until_it_is_reset() {
        let mut failovers = Failovers::default();

        // Each failure doubles the delay, up to the maximum. A transfer leaves it unchanged.
        for expected in [2, 4, 8, 16, 32, 64, 128, 256, 300] {
            assert_eq!(replace(&mut failovers, false).await, expected);
            assert_eq!(replace(&mut failovers, true).await, expected);
        }

        // The failures are forgotten, so the next one counts as the first.
        advance(RESET_AFTER).await;
        assert_eq!(replace(&mut failovers, false).await, 2);
    }
}
