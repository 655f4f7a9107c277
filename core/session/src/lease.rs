//! Conservative lease accounting.

use crate::time::{Timestamp, micros};
use fairlock_protocol::Millis;

/// A lease as the client counts it.
///
/// It starts when a request was *sent*, so it never expires later than the server's lease.
#[derive(Clone, Copy)]
pub(crate) struct Lease {
    pub(crate) start: Timestamp,
    pub(crate) length: Millis,
}

impl Lease {
    pub(crate) fn expires_at(self) -> Timestamp {
        self.start + micros(self.length)
    }

    /// Returns when automatic renewal is due.
    pub(crate) fn renew_at(self) -> Timestamp {
        self.start + micros(self.length) / 3
    }

    /// Returns when the lock is reported lost. The client gives up the last eighth of the lease, so
    /// that the holder is notified before the key can be granted again.
    pub(crate) fn lost_at(self) -> Timestamp {
        self.expires_at() - micros(self.length) / 8
    }

    /// Returns whether at most an eighth of the lease has passed.
    pub(crate) fn is_fresh(self, now: Timestamp) -> bool {
        now <= self.start + micros(self.length) / 8
    }

    /// Applies a confirmed renewal. As on the server, a renewal never shortens the lease.
    pub(crate) fn extend(&mut self, renewed: Lease) {
        if renewed.expires_at() > self.expires_at() {
            *self = renewed;
        }
    }
}
