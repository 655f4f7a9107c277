//! Restarts all leases in constant time.
//!
//! A restart extends every lease to its full duration. Instead of visiting the grants, the table
//! remembers when that happened, and takes it into account whenever it reads a deadline.

use crate::locks::collections::{BitSet, RequestSlot, Slot};
use crate::time::Time;
use fairlock_protocol::Millis;

/// The last restart of all leases.
#[derive(Default)]
pub(super) struct LeaseRestart {
    time: Option<Time>,
    /// The grants that have been given an earlier deadline since, as by a merge.
    exempt: BitSet,
}

impl LeaseRestart {
    pub(super) fn restart(&mut self, now: Time) {
        self.time = self.time.max(Some(now));
        self.exempt = BitSet::default();
    }

    /// Keeps the last restart from extending a deadline that is set after it.
    pub(super) fn deadline_set(&mut self, slot: RequestSlot, lease: Millis, deadline: Time) {
        if self.time.is_some_and(|time| deadline < time.after(lease)) {
            self.exempt.insert(slot.index());
        } else {
            self.exempt.remove(slot.index());
        }
    }

    /// Returns the end of a lease whose stored deadline is `deadline`.
    pub(super) fn extend(&self, slot: RequestSlot, lease: Millis, deadline: Time) -> Time {
        match self.time {
            Some(time) if !self.exempt.contains(slot.index()) => deadline.max(time.after(lease)),
            _ => deadline,
        }
    }
}
