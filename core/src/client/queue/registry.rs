//! Lock ownership for garbage-collected languages.

use super::access;
use crate::client::cork;
use crate::client::lock::Lock;
use crate::sys::fork::PerProcess;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps locks held after their handles are collected, and releases them at exit.
///
/// A forked child starts with an empty registry.
#[derive(Default)]
pub struct LockRegistry(PerProcess<Arc<Mutex<RetainedLocks>>>);

#[derive(Default)]
struct RetainedLocks {
    /// Each lock with its owner. Never drop a lock under the mutex, because that can run callbacks.
    locks: BTreeMap<u64, (Lock, u64)>,
    last_id: u64,
}

impl LockRegistry {
    /// Creates an empty registry.
    pub const fn new() -> Self {
        Self(PerProcess::new())
    }

    /// Keeps `lock` and its client alive until it is released, detached or lost.
    ///
    /// `owner` is passed to the filter of [`release_all`](Self::release_all).
    pub fn insert(&self, lock: &Lock, owner: u64) {
        let entries = self.0.get_or_init(Arc::default).clone();
        let id = {
            let mut entries = access(&entries);
            entries.last_id += 1;
            let id = entries.last_id;
            entries.locks.insert(id, (lock.share(), owner));
            id
        };
        lock.retain(RetainGuard { entries, id });
    }

    /// Releases the locks whose owner `select` accepts, and blocks for at most 1 s.
    pub fn release_all(&self, mut select: impl FnMut(u64) -> bool) {
        let releases: Vec<_> = access(self.0.get_or_init(Arc::default))
            .locks
            .values()
            .filter(|(_, owner)| select(*owner))
            .map(|(lock, _)| lock.finish())
            .collect();
        // The channel closes when the last release completes.
        let (sender, receiver) = mpsc::channel::<()>();
        for release in releases {
            let sender = sender.clone();
            release.submit_inline(move |_| drop(sender));
        }
        drop(sender);
        cork::uncork();
        let _ = receiver.recv_timeout(EXIT_TIMEOUT);
    }
}

/// Removes an entry when it is dropped.
struct RetainGuard {
    entries: Arc<Mutex<RetainedLocks>>,
    id: u64,
}

impl Drop for RetainGuard {
    fn drop(&mut self) {
        let entry = access(&self.entries).locks.remove(&self.id);
        drop(entry);
    }
}
