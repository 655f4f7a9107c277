//! Rate limiting for log messages that a client, a peer or a failing disk can trigger repeatedly.

use crate::time::Time;
use fairlock_protocol::Millis;
use std::sync::Mutex;

/// The parameters of a token bucket, whose only state is the time at which it is full again.
#[derive(Clone, Copy)]
pub(crate) struct Rate {
    /// The number of tokens in a full bucket. It must be at least 1.
    burst: u64,
    /// The time to regain one token.
    interval: Millis,
}

impl Rate {
    pub(crate) const DEFAULT: Self = Self::new(3, Millis(10_000));

    pub(crate) const fn new(burst: u64, interval: Millis) -> Self {
        Self { burst, interval }
    }

    /// Returns a rate with `factor` times the burst and `factor` times the frequency. `factor` must
    /// be at least 1, and should divide the interval, which is rounded down.
    pub(crate) const fn times(self, factor: u64) -> Self {
        Self::new(self.burst * factor, Millis(self.interval.0 / factor))
    }

    /// Takes a token from the bucket whose state is `full_at`. Returns `false` if it is empty.
    pub(crate) fn try_take(self, full_at: &mut Time, now: Time) -> bool {
        // Each missing token moves `full_at` one interval further into the future. At `latest`,
        // exactly one token is left.
        let latest = now.after(Millis(self.interval.0 * (self.burst - 1)));
        if *full_at > latest {
            return false;
        }

        *full_at = now.max(*full_at).after(self.interval);
        true
    }
}

/// A token bucket that allows a burst of three messages, then one every ten seconds.
#[derive(Debug, Default)]
pub struct RateLimiter(Mutex<Bucket>);

#[derive(Debug, Default)]
struct Bucket {
    full_at: Time,
    suppressed: u64,
}

impl RateLimiter {
    /// Creates a full bucket.
    pub const fn new() -> Self {
        Self(Mutex::new(Bucket {
            full_at: Time(0),
            suppressed: 0,
        }))
    }

    /// If a message is allowed, returns the number suppressed since the previous one.
    pub fn check(&self, now: Time) -> Option<u64> {
        // Limiters are static, so a forked child can inherit a locked mutex that no thread will
        // ever unlock. Rather than block, drop the message without counting it.
        let mut bucket = self.0.try_lock().ok()?;
        if !Rate::DEFAULT.try_take(&mut bucket.full_at, now) {
            bucket.suppressed += 1;
            return None;
        }

        Some(std::mem::take(&mut bucket.suppressed))
    }
}

/// Logs like `tracing::$level!`, rate-limited per call site. `$now` is a [`Time`].
///
/// Pass text from the network as a string field, without `%`, so that the subscriber escapes
/// control characters.
#[macro_export]
macro_rules! log_rate_limited {
    ($now:expr, $level:ident, $($message:tt)+) => {{
        static LIMITER: $crate::logging::RateLimiter = $crate::logging::RateLimiter::new();
        if let Some(count) = LIMITER.check($now) {
            tracing::$level!(suppressed = (count > 0).then_some(count), $($message)+);
        }
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_suppressed_messages() {
        let limiter = RateLimiter::new();
        let at = |millis| limiter.check(Time(86_400_000_000).after(Millis(millis)));

        // A burst of three messages is allowed, and then none for ten seconds.
        assert_eq!([at(0), at(0), at(0)], [Some(0); 3]);
        assert_eq!([at(0), at(1), at(9_999)], [None; 3]);

        // One message is allowed every ten seconds, and reports how many were suppressed.
        assert_eq!(at(10_000), Some(3));
        assert_eq!([at(10_000), at(19_999)], [None; 2]);
        assert_eq!(at(20_000), Some(2));

        // After a long pause the bucket is full again, but holds no more than three tokens.
        assert_eq!([at(60_000), at(60_000), at(60_000)], [Some(0); 3]);
        assert_eq!(at(60_000), None);
    }
}
