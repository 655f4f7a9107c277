//! Bounds how often a client sends one request, whatever the faults are.
//!
//! The limits catch a retry loop that lacks a backoff. The specification gives no rate, so they are
//! empirical margins.

use crate::time::{Micros, SECOND};
use fairlock_protocol::{Request, Token};
use std::collections::BTreeMap;

/// The limit for a release, a cancellation or an observation. A release, for comparison, is retried
/// five times per second (Clients 8).
const MAX_PER_SECOND: u32 = 60;

/// The limit for a renewal. That of a very short lease is resent every 25 ms (Leases 7), and each
/// copy may be redirected once, which makes 80 per second. The rest is a margin for concurrent
/// renewals of one lock for the same duration, which count as one request.
const MAX_RENEWALS_PER_SECOND: u32 = 120;

/// The limit for an acquire or an attach. Each announced failover allows an attempt and a redirect
/// on every connection (Clients 5), and a healed link can deliver several announcements at once.
/// Rare seeds exceed [`MAX_PER_SECOND`], so this limit is twice that, whether or not there
/// were announcements.
const MAX_ATTEMPTS_PER_SECOND: u32 = 2 * MAX_PER_SECOND;

/// What the transmissions of one request have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Identity {
    Attempt(u64),
    Cancel(u64),
    Observation(Option<Token>),
    /// The duration, in whole seconds, distinguishes concurrent renewals of one lock.
    Renewal {
        token: Token,
        seconds: u64,
    },
    Release(Token),
}

impl Identity {
    fn max_per_second(self) -> u32 {
        match self {
            Self::Attempt(_) => MAX_ATTEMPTS_PER_SECOND,
            Self::Renewal { .. } => MAX_RENEWALS_PER_SECOND,
            Self::Cancel(_) | Self::Observation(_) | Self::Release(_) => MAX_PER_SECOND,
        }
    }
}

/// Counts the transmissions of each request in windows of one second.
#[derive(Default)]
pub(super) struct Resends {
    /// The current second of the run.
    second: u64,
    /// The transmissions in that second, by client and request.
    counts: BTreeMap<(usize, Identity), u32>,
}

impl Resends {
    /// Counts the requests in `data`, and fails if one exceeds its limit.
    pub(super) fn sent(&mut self, now: Micros, client: usize, data: &[u8]) -> Result<(), String> {
        if self.second != now / SECOND {
            self.second = now / SECOND;
            self.counts.clear();
        }

        let lines = data.split_inclusive(|byte| *byte == b'\n');
        for request in lines.filter_map(identify) {
            let count = self.counts.entry((client, request)).or_default();
            *count += 1;

            if *count > request.max_per_second() {
                return Err(format!(
                    "client {client} sent {request:?} {count} times in a second"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the identity of a complete request, unless its kind is not counted.
fn identify(line: &[u8]) -> Option<Identity> {
    match Request::parse(line.strip_suffix(b"\n")?).ok()? {
        Request::Acquire { tag, .. } | Request::Attach { tag, .. } => {
            Some(Identity::Attempt(tag?.number))
        }
        Request::Cancel { tag, .. } => Some(Identity::Cancel(tag.number)),
        Request::Observe { known, .. } => Some(Identity::Observation(known.flatten())),
        Request::Renew { token, lease, .. } => Some(Identity::Renewal {
            token,
            seconds: lease.duration().as_secs(),
        }),
        Request::Release { token, .. } | Request::Evict { token, .. } => {
            Some(Identity::Release(token))
        }
        _ => None,
    }
}
