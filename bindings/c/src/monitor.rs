//! A mutex with a condition variable.

use fairlock::__internal::PerProcess;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// A mutex with a condition variable. A forked child starts with the default value.
#[derive(Default)]
pub(crate) struct Monitor<T: Send>(PerProcess<(Mutex<T>, Condvar)>);

impl<T: Send + Default> Monitor<T> {
    /// Locks the mutex, ignoring poisoning.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let (mutex, _) = self.0.get_or_init(Default::default);
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until `condition` is false, and returns with the mutex locked.
    pub(crate) fn wait_while(&self, condition: impl FnMut(&mut T) -> bool) -> MutexGuard<'_, T> {
        let guard = self.condvar().wait_while(self.lock(), condition);
        guard.unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn condvar(&self) -> &Condvar {
        &self.0.get_or_init(Default::default).1
    }
}
