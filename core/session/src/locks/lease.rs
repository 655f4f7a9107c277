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

    /// Returns the latest time for an automatic renewal. A third of the lease leaves most of it for
    /// retries (Leases 7).
    pub(crate) fn renew_at(self) -> Timestamp {
        self.start + micros(self.length) / 3
    }

    /// Returns when the lock is reported lost. The client gives up the last eighth of the lease, so
    /// that the holder is notified before the key can be granted again.
    pub(crate) fn lost_at(self) -> Timestamp {
        self.expires_at() - micros(self.length) / 8
    }

    /// Returns whether at most an eighth of the lease has passed. An acquire renews a grant whose
    /// lease is older before it returns the lock (Leases 8).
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

/// The confirmed leases of a lock.
///
/// The application can renew a lock with a length that differs from the acquire's. Such a renewal
/// extends the lock once, and automatic renewal keeps the acquire's length (Leases 3). So the next
/// renewal, the report of a loss and the expiry can each follow from a different lease.
#[derive(Clone, Copy)]
pub(crate) struct LockLease {
    /// The latest lease of the acquire's length. Automatic renewal follows it.
    regular: Lease,
    /// The lease that decides when the lock is reported lost: the one with the latest
    /// [`Lease::lost_at`]. That need not be the last to expire, because a longer lease is given up
    /// further ahead of its expiry.
    deciding: Lease,
    /// The latest expiry of any of the leases.
    expires_at: Timestamp,
}

impl LockLease {
    pub(crate) fn new(lease: Lease) -> LockLease {
        LockLease {
            regular: lease,
            deciding: lease,
            expires_at: lease.expires_at(),
        }
    }

    /// Returns the length that the acquire requested.
    pub(crate) fn length(self) -> Millis {
        self.regular.length
    }

    /// Returns the shorter of the acquire's length and that of the lease that decides the loss.
    /// It limits the interval at which a renewal is retransmitted.
    pub(crate) fn shortest_length(self) -> Millis {
        self.regular.length.min(self.deciding.length)
    }

    pub(crate) fn expires_at(self) -> Timestamp {
        self.expires_at
    }

    /// Returns the lease that automatic renewal follows.
    pub(crate) fn regular(self) -> Lease {
        self.regular
    }

    pub(crate) fn lost_at(self) -> Timestamp {
        self.deciding.lost_at()
    }

    pub(crate) fn is_fresh(self, now: Timestamp) -> bool {
        self.regular.is_fresh(now)
    }

    /// Falls back to the regular lease, and forgets any time that other lengths have added.
    pub(crate) fn drop_extensions(&mut self) {
        *self = LockLease::new(self.regular);
    }

    /// Applies a confirmed renewal. If it is at least as long as the acquire's lease, it also
    /// counts as a regular renewal, and so postpones the next automatic one.
    pub(crate) fn extend(&mut self, renewed: Lease) {
        let length = self.length();
        if renewed.length >= length {
            self.regular.extend(Lease { length, ..renewed });
        }

        if renewed.lost_at() > self.deciding.lost_at() {
            self.deciding = renewed;
        }
        self.expires_at = self.expires_at.max(renewed.expires_at());
    }
}
