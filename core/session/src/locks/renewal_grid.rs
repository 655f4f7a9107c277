//! Batches automatic renewals, by scheduling them on a grid of times (Leases 7).
//!
//! Renewals that are due together share their system calls, and in Raft mode their commit.

use super::lease::Lease;
use crate::time::{Micros, Timestamp, micros};

/// The renewal interval is a whole number of steps. So only the first renewal of a lock is brought
/// forward, and the later ones keep the regular interval.
const STEPS_PER_LEASE: u64 = 24;

/// The times at which a client sends automatic renewals.
#[derive(Clone, Copy)]
pub(crate) struct RenewalGrid {
    origin: Timestamp,
    /// Shifts the grid by `phase / 2^64` of a step. It is random, so that clients that have started
    /// together do not renew together.
    phase: u64,
}

impl RenewalGrid {
    pub(crate) fn new(origin: Timestamp, phase: u64) -> RenewalGrid {
        RenewalGrid { origin, phase }
    }

    /// Returns the last time on the grid that is not after [`Lease::renew_at`].
    pub(crate) fn renew_at(self, lease: Lease) -> Timestamp {
        let step = (micros(lease.length) / STEPS_PER_LEASE).max(1);
        let shift = ((u128::from(self.phase) * u128::from(step)) >> u64::BITS) as Micros;

        let latest = lease.renew_at();
        let excess = (latest - self.origin + shift) % step;
        latest - excess
    }
}
