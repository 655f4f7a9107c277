//! The native objects that Java refers to by number.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) struct Table<T> {
    objects: Mutex<BTreeMap<u64, T>>,
    last_number: AtomicU64,
}

impl<T> Table<T> {
    pub(crate) const fn new() -> Self {
        Self {
            objects: Mutex::new(BTreeMap::new()),
            last_number: AtomicU64::new(0),
        }
    }

    /// Returns the object's number, which is never reused.
    pub(crate) fn insert(&self, object: T) -> u64 {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        access(&self.objects).insert(number, object);
        number
    }

    pub(crate) fn get(&self, number: u64) -> Option<T>
    where
        T: Clone,
    {
        access(&self.objects).get(&number).cloned()
    }

    pub(crate) fn all(&self) -> Vec<T>
    where
        T: Clone,
    {
        access(&self.objects).values().cloned().collect()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<T> {
        access(&self.objects).remove(&number)
    }
}

/// Locks a mutex, even if a panic has poisoned it.
pub(crate) fn access<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
