//! The waiters of each lock. They are stored apart from the locks, most of which have none.

use crate::locks::collections::{LockSlot, RequestSlot};
use crate::record::WaiterId;
use std::collections::BTreeMap;

/// Bounds the work of finding a waiter's position.
const MAX_POSITION_STEPS: usize = 100;

/// Waiter IDs increase along a queue, so a listing or a snapshot can resume after a waiter that has
/// left.
type Queue = BTreeMap<WaiterId, RequestSlot>;

#[derive(Default)]
pub(super) struct Queues {
    /// Has no empty queue.
    by_lock: BTreeMap<LockSlot, Queue>,
    waiters: usize,
}

impl Queues {
    /// Returns the number of waiters in all queues.
    pub(super) fn waiters(&self) -> usize {
        self.waiters
    }

    /// Returns the queue of a lock, which is empty if it has no waiters.
    pub(super) fn of(&self, lock: LockSlot) -> &Queue {
        static EMPTY: Queue = Queue::new();
        self.by_lock.get(&lock).unwrap_or(&EMPTY)
    }

    pub(super) fn insert(&mut self, lock: LockSlot, waiter: WaiterId, slot: RequestSlot) {
        self.by_lock.entry(lock).or_default().insert(waiter, slot);
        self.waiters += 1;
    }

    pub(super) fn remove(&mut self, lock: LockSlot, waiter: WaiterId) {
        let queue = self.by_lock.get_mut(&lock).expect("the lock has a waiter");
        queue.remove(&waiter);
        self.waiters -= 1;
        if queue.is_empty() {
            self.by_lock.remove(&lock);
        }
    }

    /// Returns a waiter's position, starting at 1, unless it is far from both ends of its queue.
    pub(super) fn position(&self, lock: LockSlot, waiter: WaiterId) -> Option<u32> {
        let queue = self.of(lock);
        // Search from both ends at once.
        let ends = queue.keys().zip(queue.keys().rev());
        for (distance, (&front, &back)) in ends.take(MAX_POSITION_STEPS).enumerate() {
            if front == waiter {
                return Some(distance as u32 + 1);
            }
            if back == waiter {
                return Some((queue.len() - distance) as u32);
            }
        }
        None
    }
}
