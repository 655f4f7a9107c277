//! Paged storage that is addressed by slot.

use super::bitset::BitSet;
use super::slot::Slot;
use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

/// The maximum size of a page. It is large enough for the allocator to map each page separately, so
/// that freeing a page returns its memory to the operating system.
const PAGE_BYTES: usize = 256 << 10;

/// The values of a range of consecutive slots.
struct Page<T> {
    /// Has no storage while `len` is 0.
    values: Vec<Option<T>>,
    len: usize,
}

/// A map from slots to values that frees a page when its last value is removed.
pub(crate) struct SparseVec<S, T> {
    pages: Vec<Page<T>>,
    /// The storage of the page that was freed last, for the next page that needs some. Without it,
    /// repeatedly inserting and removing a page's only value would allocate each time.
    spare: Vec<Option<T>>,
    len: usize,
    slot: PhantomData<S>,
}

impl<S, T> Default for SparseVec<S, T> {
    fn default() -> Self {
        Self {
            pages: Vec::new(),
            spare: Vec::new(),
            len: 0,
            slot: PhantomData,
        }
    }
}

impl<S: Slot, T> SparseVec<S, T> {
    /// The number of slots in a page. It is a power of two, so that finding a slot takes no
    /// division.
    const PAGE_LEN: usize = 1 << (PAGE_BYTES / size_of::<Option<T>>()).ilog2();

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, slot: S) -> Option<&T> {
        let page = self.pages.get(slot.index() / Self::PAGE_LEN)?;
        page.values.get(slot.index() % Self::PAGE_LEN)?.as_ref()
    }

    /// Fills a vacant slot.
    pub(crate) fn insert(&mut self, slot: S, value: T) {
        debug_assert!(self.get(slot).is_none());

        let index = slot.index() / Self::PAGE_LEN;
        while self.pages.len() <= index {
            self.pages.push(Page {
                values: Vec::new(),
                len: 0,
            });
        }

        let page = &mut self.pages[index];
        if page.len == 0 {
            page.values = std::mem::take(&mut self.spare);
            page.values
                .reserve_exact(Self::PAGE_LEN - page.values.len());
        }

        let offset = slot.index() % Self::PAGE_LEN;
        if page.values.len() <= offset {
            page.values.resize_with(offset + 1, || None);
        }
        page.values[offset] = Some(value);
        page.len += 1;
        self.len += 1;
    }

    /// Vacates an occupied slot.
    pub(crate) fn remove(&mut self, slot: S) -> T {
        let page = &mut self.pages[slot.index() / Self::PAGE_LEN];
        let value = page.values[slot.index() % Self::PAGE_LEN].take();
        page.len -= 1;
        self.len -= 1;

        if page.len == 0 {
            self.spare = std::mem::take(&mut page.values);
        }
        value.expect("slot is occupied")
    }
}

impl<S: Slot, T> Index<S> for SparseVec<S, T> {
    type Output = T;

    fn index(&self, slot: S) -> &T {
        self.get(slot).expect("slot is occupied")
    }
}

impl<S: Slot, T> IndexMut<S> for SparseVec<S, T> {
    fn index_mut(&mut self, slot: S) -> &mut T {
        let page = &mut self.pages[slot.index() / Self::PAGE_LEN];
        let value = page.values[slot.index() % Self::PAGE_LEN].as_mut();
        value.expect("slot is occupied")
    }
}

/// Stores each value in the lowest vacant slot, so that the high pages drain after a peak.
pub(crate) struct Slab<S, T> {
    values: SparseVec<S, T>,
    /// The vacant slots below `end`.
    vacant: BitSet,
    /// No slot below this one is vacant.
    search_from: u32,
    /// No slot from this one on has ever been occupied.
    end: u32,
}

impl<S, T> Default for Slab<S, T> {
    fn default() -> Self {
        Self {
            values: SparseVec::default(),
            vacant: BitSet::default(),
            search_from: 0,
            end: 0,
        }
    }
}

impl<S: Slot, T> Slab<S, T> {
    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns an exclusive upper bound of the numbers of the occupied slots.
    pub(crate) fn end(&self) -> u32 {
        self.end
    }

    pub(crate) fn get(&self, slot: S) -> Option<&T> {
        self.values.get(slot)
    }

    pub(crate) fn insert(&mut self, value: T) -> S {
        let number = self
            .vacant
            .first_from(self.search_from as usize)
            .map_or(self.end, |index| index as u32);
        let slot = S::new(number);

        self.vacant.remove(slot.index());
        self.search_from = number + 1;
        self.end = self.end.max(number + 1);

        self.values.insert(slot, value);
        slot
    }

    pub(crate) fn remove(&mut self, slot: S) -> T {
        self.vacant.insert(slot.index());
        self.search_from = self.search_from.min(slot.number());
        self.values.remove(slot)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (S, &T)> {
        (0..self.end)
            .map(S::new)
            .filter_map(|slot| Some((slot, self.get(slot)?)))
            .take(self.len())
    }
}

impl<S: Slot, T> Index<S> for Slab<S, T> {
    type Output = T;

    fn index(&self, slot: S) -> &T {
        &self.values[slot]
    }
}

impl<S: Slot, T> IndexMut<S> for Slab<S, T> {
    fn index_mut(&mut self, slot: S) -> &mut T {
        &mut self.values[slot]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_lowest_slot() {
        let mut slab = Slab::<u32, u32>::default();
        // Each value equals the number of its slot.
        for value in 0..1000 {
            assert_eq!(slab.insert(value), value);
        }

        assert_eq!([700, 3, 90].map(|slot| slab.remove(slot)), [700, 3, 90]);
        assert_eq!(slab.iter().count(), 997);

        // The free slots are reused in ascending order before the slab grows.
        assert_eq!([0; 4].map(|value| slab.insert(value)), [3, 90, 700, 1000]);
    }
}
