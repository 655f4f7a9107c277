//! The preemption backoff, which stops a crash-looping node from repeatedly becoming active.

use crate::cluster::Timing;
use crate::time::Time;
use fairlock_protocol::Millis;

/// How long one peer must be synced before it may preempt this node.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct PreemptBackoff {
    penalty: Option<Penalty>,
}

/// An increased delay, which replaces `preempt_delay` until `reset_at`.
#[derive(Clone, Copy, Hash, Debug)]
struct Penalty {
    delay: Millis,
    reset_at: Time,
}

impl PreemptBackoff {
    /// Returns the delay that applies at `now`.
    pub(super) fn delay(&self, now: Time, timing: &Timing) -> Millis {
        match self.penalty {
            Some(Penalty { delay, reset_at }) if now < reset_at => delay,
            _ => timing.preempt_delay,
        }
    }

    /// Doubles the delay, up to its limit, and postpones its reset.
    pub(super) fn increase(&mut self, now: Time, timing: &Timing) {
        let doubled = Millis(self.delay(now, timing).0.saturating_mul(2));
        let delay = doubled.min(timing.preempt_delay_max);
        let reset_at = now.after(timing.backoff_reset_after);
        self.penalty = Some(Penalty { delay, reset_at });
    }
}

#[cfg(test)]
mod normalize {
    use super::*;
    use crate::priority::election::normalize::{Normalize, Normalizer};

    impl Normalize for PreemptBackoff {
        fn normalize(&mut self, n: &Normalizer<'_>) {
            n.deadlines(self.penalty.as_mut().map(|penalty| &mut penalty.reset_at));
        }
    }
}
