//! A queue of keys with postponed work.

use fairlock_protocol::Key;
use std::collections::{BTreeSet, VecDeque};

/// A FIFO queue without duplicates. Pushing an unfinished key again gives round-robin order.
#[derive(Default)]
pub(crate) struct KeyQueue {
    order: VecDeque<Key>,
    members: BTreeSet<Key>,
}

impl KeyQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.members.contains(key)
    }

    pub(crate) fn push(&mut self, key: &Key) {
        if self.members.insert(key.clone()) {
            self.order.push_back(key.clone());
        }
    }

    pub(crate) fn pop(&mut self) -> Option<Key> {
        let key = self.order.pop_front()?;
        if self.order.is_empty() {
            self.order.shrink_to(1);
        }
        self.members.take(&key)
    }
}
