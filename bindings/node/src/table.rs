//! The locks that JavaScript has received. It refers to them by integer handles, because a native
//! object with a finalizer costs more than the rest of an acquire.

use fairlock::Lock;
use rustc_hash::{FxBuildHasher, FxHashMap};

/// Unique in the process, and never reused.
pub(crate) type Handle = i64;

/// Each lock with its owner. The methods return what they remove, and never call a client.
pub(crate) struct LockTable<Owner> {
    entries: FxHashMap<Handle, (Lock, Owner)>,
    last_handle: Handle,
}

impl<Owner: Clone + PartialEq> LockTable<Owner> {
    pub(crate) const fn new() -> Self {
        Self {
            entries: FxHashMap::with_hasher(FxBuildHasher),
            last_handle: 0,
        }
    }

    pub(crate) fn insert(&mut self, lock: Lock, owner: Owner) -> Handle {
        self.last_handle += 1;
        self.entries.insert(self.last_handle, (lock, owner));
        self.last_handle
    }

    pub(crate) fn get(&self, handle: Handle) -> Option<(Lock, Owner)> {
        let (lock, owner) = self.entries.get(&handle)?;
        Some((lock.share(), owner.clone()))
    }

    pub(crate) fn remove(&mut self, handle: Handle) -> Option<(Lock, Owner)> {
        self.entries.remove(&handle)
    }

    pub(crate) fn remove_all(&mut self, owner: &Owner) -> Vec<Lock> {
        let entries = self.entries.extract_if(|_, (_, other)| other == owner);
        entries.map(|(_, (lock, _))| lock).collect()
    }
}
