//! Decides whether a grant in a completion queue reaches its caller (Clients 7).
//!
//! A hung event loop keeps receiving the grants that it has queued for, and the driver would renew
//! them forever. So the driver abandons an overdue grant instead of renewing it. The loop may wake
//! up at that moment, and only one of the two may succeed. They agree through an atomic, because
//! locking the client for every grant would make the loop contend with the driver.

use crate::sys::clock;
use fairlock_session::{Error, Timestamp};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The grant has not reached its queue yet, or has been collected.
const NOT_WAITING: u64 = u64::MAX;
/// The driver has abandoned the grant.
const ABANDONED: u64 = u64::MAX - 1;

/// The progress of one grant through a completion queue. The queue shares it with the client.
pub(super) struct Delivery {
    /// The time from which the waiting grant is overdue, or else `NOT_WAITING` or `ABANDONED`.
    /// Those two are later than any time.
    deadline: AtomicU64,
    /// Why the grant was abandoned or lost. A loss fails the call only once the grant is overdue.
    error: OnceLock<Error>,
}

impl Delivery {
    pub(super) fn new() -> Self {
        Self {
            deadline: AtomicU64::new(NOT_WAITING),
            error: OnceLock::new(),
        }
    }

    /// Records that the grant waits in its queue, and is overdue from `deadline`.
    pub(super) fn begin(&self, deadline: Timestamp) {
        self.deadline.store(deadline.0, Ordering::Relaxed);
    }

    /// Hands the grant to its caller. Fails if it has been abandoned, or is overdue and lost.
    pub(super) fn collect(&self) -> Result<(), Error> {
        let deadline = self.deadline.swap(NOT_WAITING, Ordering::Acquire);
        match self.error.get() {
            Some(error) if deadline == ABANDONED || deadline <= clock::now() => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Records the loss of the lock, such as the end of a lease that is not renewed.
    pub(super) fn set_loss(&self, loss: Error) {
        self.error.get_or_init(|| loss);
    }

    pub(super) fn is_overdue(&self, now: Timestamp) -> bool {
        self.deadline.load(Ordering::Relaxed) <= now.0
    }

    /// Makes [`collect`](Self::collect) fail with `error`. Returns false if the grant is not
    /// waiting, because its caller has just collected it.
    pub(super) fn abandon(&self, error: Error) -> bool {
        self.set_loss(error);

        let abandon = |deadline| (deadline < ABANDONED).then_some(ABANDONED);
        self.deadline
            .try_update(Ordering::Release, Ordering::Relaxed, abandon)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlock_session::ErrorExt;

    /// The clock does not reach this time during a test.
    const DEADLINE: Timestamp = Timestamp(u64::MAX / 2);

    #[test]
    fn only_a_waiting_grant_becomes_overdue() {
        let delivery = Delivery::new();
        assert!(!delivery.is_overdue(DEADLINE));

        delivery.begin(DEADLINE);
        assert!(!delivery.is_overdue(Timestamp(DEADLINE.0 - 1)));
        assert!(delivery.is_overdue(DEADLINE));

        assert_eq!(delivery.collect(), Ok(()));
        assert!(!delivery.is_overdue(DEADLINE));
    }

    #[test]
    fn loss_fails_the_call_only_if_the_grant_is_overdue() {
        for (deadline, result) in [(DEADLINE, Ok(())), (Timestamp::ZERO, Err(Error::closed()))] {
            let delivery = Delivery::new();
            delivery.begin(deadline);
            delivery.set_loss(Error::closed());
            assert_eq!(delivery.collect(), result);
        }
    }

    #[test]
    fn grant_is_either_collected_or_abandoned() {
        let collected = Delivery::new();
        collected.begin(DEADLINE);
        assert_eq!(collected.collect(), Ok(()));
        assert!(!collected.abandon(Error::closed()));

        let abandoned = Delivery::new();
        abandoned.begin(DEADLINE);
        assert!(abandoned.abandon(Error::closed()));
        assert_eq!(abandoned.collect(), Err(Error::closed()));
    }
}
