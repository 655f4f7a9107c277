//! Compact containers for millions of entries.
//!
//! Unlike the standard ones, they refer to values by 32-bit slots, never move all entries at once
//! when they grow, and free memory when they shrink.

mod bitset;
mod index;
mod key_queue;
mod list;
mod slab;
mod slot;

pub(super) use bitset::BitSet;
pub(super) use index::{Hash32, HashIndex, SHARDS};
pub(super) use key_queue::KeyQueue;
pub(super) use list::{Linked, Links, List};
pub(super) use slab::{Slab, SparseVec};
pub(super) use slot::{DedupSlot, LockSlot, OwnerSlot, RequestSlot, Slot};
