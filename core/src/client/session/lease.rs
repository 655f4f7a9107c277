//! Conservative lease accounting.

use super::time::{Micros, micros};
use crate::protocol::Millis;

/// A lease as the client counts it.
///
/// It starts when a request was *sent*, so it never expires later than the server's lease.
#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) start: Micros,
    pub(super) length: Millis,
}

impl Lease {
    pub(super) fn expires_at(self) -> Micros {
        self.start + micros(self.length)
    }

    /// Returns when automatic renewal is due.
    pub(super) fn renew_at(self) -> Micros {
        self.start + micros(self.length) / 3
    }

    /// Returns when the lock is reported lost. The client gives up the last eighth of the lease, so
    /// that the holder is notified before the key can be granted again.
    pub(super) fn lost_at(self) -> Micros {
        self.expires_at() - micros(self.length) / 8
    }

    /// Returns whether at most an eighth of the lease has passed.
    pub(super) fn is_fresh(self, now: Micros) -> bool {
        now <= self.start + micros(self.length) / 8
    }

    /// Applies a confirmed renewal. As on the server, a renewal never shortens the lease.
    pub(super) fn extend(&mut self, renewed: Lease) {
        if renewed.expires_at() > self.expires_at() {
            *self = renewed;
        }
    }
}
