//! Gauges, counters and histograms.

use super::WaitFailure;
use fairlock_protocol::Mode;

/// The number of holders in each mode, over all keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HolderCounts {
    /// Exclusive locks.
    pub exclusive: u64,
    /// Shared locks.
    pub shared: u64,
    /// Grants of semaphore permits, whatever their weight.
    pub permit: u64,
}

impl HolderCounts {
    /// Returns the number of holders in all modes.
    pub fn total(self) -> u64 {
        self.exclusive + self.shared + self.permit
    }

    /// Returns the count for the holders in `mode`.
    pub(super) fn of(&mut self, mode: Mode) -> &mut u64 {
        match mode {
            Mode::Shared => &mut self.shared,
            Mode::Permit(_) => &mut self.permit,
            _ => &mut self.exclusive,
        }
    }
}

/// The engine's gauges and counters. Counters exclude changes replicated from other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EngineStats {
    /// Keys that are held.
    pub held: u64,
    /// Grants that hold a key.
    pub holders: HolderCounts,
    /// Requests that wait for a change of leader.
    pub observers: u64,
    /// Keys that have a holder or a waiter.
    pub keys: u64,
    /// Waiters, including disconnected ones.
    pub waiting: u64,
    /// Waiters without a connection to this node.
    pub disconnected_waiters: u64,
    /// Open connections.
    pub connections: u64,
    /// Entries in the deduplication cache.
    pub dedup_entries: u64,
    /// The bytes that count towards `max_memory`.
    pub memory_used: u64,
    /// The node's `max_memory`.
    pub max_memory: u64,
    /// Total grants.
    pub granted: u64,
    /// Total grants that were evicted, on request or after their user's `max_hold`.
    pub evicted: u64,
    /// Total grants to waiters.
    pub waiter_grants: u64,
    /// Total failed waits, indexed by [`WaitFailure`].
    pub failed_waits: [u64; WaitFailure::ALL.len()],
    /// Total renewals of leases.
    pub renewed: u64,
    /// Total grants that were released or cancelled.
    pub released: u64,
    /// Total leases that expired, other than those of evicted grants.
    pub expired: u64,
    /// Expired grants that `release_after_disconnect` ended before their lease did.
    pub released_after_disconnect: u64,
    /// Total grants that were revoked because their reply was not delivered.
    pub undelivered: u64,
    /// Total attempts that arrived after a later attempt.
    pub stale_retries_dropped: u64,
    /// Total deduplication entries that were evicted because the cache was full.
    pub dedup_evictions: u64,
}

const BUCKETS: usize = u64::BITS as usize;

/// A histogram of durations with power-of-two buckets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Histogram {
    counts: [u64; BUCKETS],
    /// The sum of the samples.
    micros: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self {
            counts: [0; BUCKETS],
            micros: 0,
        }
    }
}

impl Histogram {
    /// Records one sample.
    pub fn record(&mut self, micros: u64) {
        self.record_many(micros, 1);
    }

    /// Records `count` equal samples.
    pub fn record_many(&mut self, micros: u64, count: u64) {
        // Zero has no logarithm, so it shares the first bucket with 1.
        let bucket = (micros | 1).ilog2() as usize;
        self.counts[bucket] += count;
        self.micros = self.micros.wrapping_add(micros.wrapping_mul(count));
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of the samples in seconds.
    pub fn sum(&self) -> f64 {
        self.micros as f64 / 1e6
    }

    /// Returns `(n, count)` for each bucket, whose exclusive upper bound is 2ⁿ microseconds.
    pub fn buckets(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        (1..).zip(self.counts.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds() {
        // A sample belongs to the first bucket whose exclusive bound, 2^power, exceeds it.
        for (micros, power) in [(0, 1), (1, 1), (2, 2), (3, 2), (4, 3), (u64::MAX, 64)] {
            let mut histogram = Histogram::default();
            histogram.record(micros);

            let used: Vec<_> = histogram.buckets().filter(|bucket| bucket.1 > 0).collect();
            assert_eq!(used, [(power, 1)], "{micros}");
        }
    }

    #[test]
    fn count_and_sum() {
        let mut histogram = Histogram::default();
        histogram.record(500_000);
        histogram.record_many(250_000, 2);

        // The samples are in microseconds, and the sum is in seconds.
        assert_eq!((histogram.count(), histogram.sum()), (3, 1.0));
    }
}
