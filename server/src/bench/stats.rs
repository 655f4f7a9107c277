//! Benchmark measurements.

use super::host::Noise;
use hdrhistogram::Histogram;
use std::time::Duration;

/// One minute. A longer latency is recorded as the histogram's highest value.
const MAX_LATENCY_NANOS: u64 = 60_000_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;

/// The measurements of one workload.
pub(super) struct Measurements {
    /// How long the measurement lasted.
    pub(super) time: Duration,
    /// Acquire-release pairs. Timed workloads count a pair at the reply to its release, and the
    /// others at its grant.
    pub(super) pairs: u64,
    /// Grants per worker, for the hot-key workload.
    pub(super) grants: Vec<u64>,
    /// Leases that ended before their time, for the expiry workload.
    pub(super) early_expiries: u64,
    /// How far a fixed-rate workload was behind its schedule at the end.
    pub(super) lag: Option<Duration>,
    pub(super) interrupted: bool,
    /// Server memory per held key or waiter.
    pub(super) bytes_per_entry: Option<f64>,
    pub(super) noise: Noise,
    /// Nanoseconds.
    pub(super) latency: Histogram<u64>,
}

impl Measurements {
    pub(super) fn new() -> Measurements {
        Measurements {
            time: Duration::ZERO,
            pairs: 0,
            grants: Vec::new(),
            early_expiries: 0,
            lag: None,
            interrupted: false,
            bytes_per_entry: None,
            noise: Noise::default(),
            latency: Histogram::new_with_bounds(1, MAX_LATENCY_NANOS, SIGNIFICANT_DIGITS)
                .expect("valid bounds"),
        }
    }

    /// Adds a sample to `latency`.
    pub(super) fn record(&mut self, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.latency.saturating_record(nanos);
    }
}
