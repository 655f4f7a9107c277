//! A sharded hash index from 64-bit hashes to slots.

use super::slab::Slot;
use hashbrown::HashTable;

/// A shard is the unit of rehashing and of ordering keys, and so bounds the work of one step.
/// The number is part of the snapshot format.
pub(crate) const SHARDS: usize = 512;

/// Shards up to this capacity are not shrunk.
const MIN_CAPACITY: usize = 7;

pub(crate) fn shard_of(hash: u64) -> usize {
    (hash >> 32) as usize % SHARDS
}

struct IndexEntry {
    /// The low half of the hash, so that resizing does not have to read the indexed values.
    hash: u32,
    slot: Slot,
}

/// Hashbrown uses both the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

pub(crate) struct HashIndex {
    shards: Box<[HashTable<IndexEntry>]>,
}

impl Default for HashIndex {
    fn default() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| HashTable::new()).collect(),
        }
    }
}

impl HashIndex {
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(HashTable::len).sum()
    }

    pub(crate) fn find(&self, hash: u64, matches: impl Fn(Slot) -> bool) -> Option<Slot> {
        let entry =
            self.shards[shard_of(hash)].find(widen(hash as u32), |entry| matches(entry.slot));
        entry.map(|entry| entry.slot)
    }

    pub(crate) fn insert(&mut self, hash: u64, slot: Slot) {
        let shard = &mut self.shards[shard_of(hash)];
        let hash = hash as u32;
        shard.insert_unique(widen(hash), IndexEntry { hash, slot }, |entry| {
            widen(entry.hash)
        });
    }

    pub(crate) fn remove(&mut self, hash: u64, slot: Slot) {
        let shard = &mut self.shards[shard_of(hash)];
        let entry = shard.find_entry(widen(hash as u32), |entry| entry.slot == slot);
        let removed = entry.map(|entry| entry.remove()).is_ok();
        debug_assert!(removed, "slot {slot} was indexed under another hash");
        // Shrinking to twice the length leaves room, so that a shard does not resize back and forth.
        if shard.capacity() > MIN_CAPACITY && shard.len() < shard.capacity() / 8 {
            shard.shrink_to(shard.len() * 2, |entry| widen(entry.hash));
        }
    }

    /// Returns the slots of a shard in ascending order, which does not depend on the platform.
    pub(crate) fn shard(&self, shard: usize) -> Vec<Slot> {
        let mut slots: Vec<_> = self.shards[shard].iter().map(|entry| entry.slot).collect();
        slots.sort_unstable();
        slots
    }
}
