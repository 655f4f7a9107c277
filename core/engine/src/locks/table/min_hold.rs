//! Minimum hold times. They are stored apart from the requests, most of which have none.

use crate::locks::collections::RequestSlot;
use crate::time::Time;
use fairlock_protocol::Millis;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct MinHolds {
    /// The duration that each waiter has requested.
    waiters: BTreeMap<RequestSlot, Millis>,
    /// The end of each holder's minimum hold time.
    holders: BTreeMap<RequestSlot, Time>,
}

impl MinHolds {
    pub(super) fn add_waiter(&mut self, slot: RequestSlot, min_hold: Millis) {
        if min_hold > Millis(0) {
            self.waiters.insert(slot, min_hold);
        }
    }

    pub(super) fn add_holder(&mut self, now: Time, slot: RequestSlot, min_hold: Millis) {
        if min_hold > Millis(0) {
            self.holders.insert(slot, now.after(min_hold));
        }
    }

    /// Starts the minimum hold time of a waiter that was granted its key.
    pub(super) fn start(&mut self, now: Time, slot: RequestSlot) {
        if let Some(min_hold) = self.waiters.remove(&slot) {
            self.add_holder(now, slot, min_hold);
        }
    }

    pub(super) fn remove(&mut self, slot: RequestSlot) {
        self.waiters.remove(&slot);
        self.holders.remove(&slot);
    }

    /// Returns a waiter's minimum hold time, or zero.
    pub(super) fn requested(&self, slot: RequestSlot) -> Millis {
        self.waiters.get(&slot).copied().unwrap_or_default()
    }

    /// Returns the end of a holder's minimum hold time, if it has one.
    pub(super) fn end(&self, slot: RequestSlot) -> Option<Time> {
        self.holders.get(&slot).copied()
    }
}
