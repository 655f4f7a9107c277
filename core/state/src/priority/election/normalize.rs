//! Makes times and rounds relative, so that the model checker recognizes equivalent states.

use crate::cluster::{NodeId, Timing};
use crate::time::Time;
use fairlock_protocol::Millis;

/// Implementations must pass every time and round to the [`Normalizer`]. The result is only hashed.
pub(super) trait Normalize {
    fn normalize(&mut self, n: &Normalizer<'_>);
}

pub(super) struct Normalizer<'a> {
    pub(super) now: Time,
    pub(super) timing: Timing,
    pub(super) own: NodeId,
    pub(super) last_rounds: &'a [u64],
}

impl Normalizer<'_> {
    /// Replaces each deadline by the time remaining.
    pub(super) fn deadlines<'t>(&self, times: impl IntoIterator<Item = &'t mut Time>) {
        for time in times {
            time.0 = time.since(self.now).0;
        }
    }

    /// Replaces each past time by its age, capped at the greatest age that any rule tests for.
    pub(super) fn ages<'t>(&self, times: impl IntoIterator<Item = &'t mut Time>, cap: Millis) {
        for time in times {
            time.0 = self.now.since(*time).min(cap).0;
        }
    }

    pub(super) fn round(&self, issuer: NodeId, round: &mut u64) {
        *round = self.last_rounds[issuer.index()].wrapping_sub(*round);
    }
}
