//! Finds the number of something by its hash. Many small tables instead of a large one: growing moves
//! a few thousand entries at most, and a list can go from one to the next.
//!
//! Most nodes hold few keys at a time, and then hundreds of nearly empty tables cost two misses of the cache for each
//! look-up. So each shard has its first numbers in a *front*. All fronts lie close together, and the table behind one
//! is looked at only while something is in it.

use hashbrown::HashTable;

/// Numbers by hash; what they number lies elsewhere.
#[derive(Default)]
pub(super) struct Table {
    marks: Box<[Marks]>,
    /// The first place of all fronts, then the second one, and so on: mostly only the first is used.
    fronts: Box<[u32]>,
    shards: Box<[HashTable<u32>]>,
    len: usize,
}

/// A number that was looked up.
pub(super) enum Found {
    /// It is in the table no more.
    Taken(u32),
    Left(u32),
}

/// The tables use the lowest bits of a hash and the seven highest; these are others.
const SHARD_SHIFT: u32 = 40;

/// Tables smaller than this are not made smaller.
const SMALL: usize = 7;

impl Table {
    /// `shards` has to be a power of two.
    pub(super) fn new(shards: usize) -> Table {
        assert!(shards.is_power_of_two() && shards <= 1 << 16);
        Table {
            marks: vec![Marks(0); shards].into(),
            fronts: vec![0; shards * Marks::PLACES].into(),
            shards: (0..shards).map(|_| HashTable::new()).collect(),
            len: 0,
        }
    }

    #[inline(always)]
    pub(super) fn find(&self, hash: u64, is_it: impl Fn(u32) -> bool) -> Option<u32> {
        let shard = self.shard_of(hash);
        match self.find_in_front(shard, hash, &is_it) {
            Some((_, number)) => Some(number),
            None if self.marks[shard].has_more() => self.shards[shard]
                .find(hash, |number| is_it(*number))
                .copied(),
            None => None,
        }
    }

    /// The place and the number.
    #[inline(always)]
    fn find_in_front(
        &self,
        shard: usize,
        hash: u64,
        is_it: impl Fn(u32) -> bool,
    ) -> Option<(usize, u32)> {
        for place in self.marks[shard].like(hash) {
            let number = self.fronts[self.in_fronts(shard, place)];
            if is_it(number) {
                return Some((place, number));
            }
        }
        None
    }

    #[inline(always)]
    fn in_fronts(&self, shard: usize, place: usize) -> usize {
        place * self.marks.len() + shard
    }

    /// Adds a number that is not there. `hash_of` tells the hash of what a number stands for.
    pub(super) fn insert(&mut self, hash: u64, number: u32, hash_of: impl Fn(u32) -> u64) {
        let shard = self.shard_of(hash);
        self.len += 1;
        if let Some(place) = self.marks[shard].take_place(hash) {
            self.fronts[self.in_fronts(shard, place)] = number;
        } else {
            self.marks[shard].set_more(true);
            self.shards[shard].insert_unique(hash, number, |number| hash_of(*number));
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, hash: u64, number: u32, hash_of: impl Fn(u32) -> u64) {
        let found = self.take_if(hash, |other| other == number, |_| true, hash_of);
        assert!(
            matches!(found, Some(Found::Taken(_))),
            "what is removed was inserted under the same hash"
        );
    }

    /// Finds the number that `is_it`, and takes it out if it `may_go`.
    #[inline]
    pub(super) fn take_if(
        &mut self,
        hash: u64,
        is_it: impl Fn(u32) -> bool,
        may_go: impl FnOnce(u32) -> bool,
        hash_of: impl Fn(u32) -> u64,
    ) -> Option<Found> {
        let shard = self.shard_of(hash);
        if let Some((place, number)) = self.find_in_front(shard, hash, &is_it) {
            if !may_go(number) {
                return Some(Found::Left(number));
            }
            self.marks[shard].free_place(place);
            self.len -= 1;
            return Some(Found::Taken(number));
        }
        let table = &mut self.shards[shard];
        let entry = table.find_entry(hash, |number| is_it(*number)).ok()?;
        let number = *entry.get();
        if !may_go(number) {
            return Some(Found::Left(number));
        }
        entry.remove();
        self.len -= 1;
        self.marks[shard].set_more(!table.is_empty());
        if table.capacity() > SMALL && table.len() < table.capacity() / 8 {
            table.shrink_to(table.len() * 2, |number| hash_of(*number));
        }
        Some(Found::Taken(number))
    }

    pub(super) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    #[inline]
    pub(super) fn shard_of(&self, hash: u64) -> usize {
        (hash >> SHARD_SHIFT) as usize & (self.marks.len() - 1)
    }

    /// The numbers of a shard in no particular order.
    pub(super) fn shard(&self, shard: usize) -> impl Iterator<Item = u32> {
        let places = self.marks[shard].used();
        let front = places.map(move |place| self.fronts[self.in_fronts(shard, place)]);
        front.chain(self.shards[shard].iter().copied())
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }
}

/// What a front has, a byte for each place: zero where it is free, else the high bit and seven bits of the hash. The
/// highest byte says whether the table behind it has more.
#[derive(Clone, Copy)]
struct Marks(u32);

impl Marks {
    const PLACES: usize = 3;
    const ONES: u32 = 0x01_0101;
    const HIGH_BITS: u32 = 0x80_8080;
    const MORE: u32 = 1 << 24;

    fn mark(hash: u64) -> u32 {
        (hash >> 57) as u32 | 0x80
    }

    /// The places in use that may have this hash.
    #[inline(always)]
    fn like(self, hash: u64) -> impl Iterator<Item = usize> {
        let zero_where_equal = self.0 ^ (Marks::mark(hash) * Marks::ONES);
        places(zero_where_equal.wrapping_sub(Marks::ONES) & self.0 & Marks::HIGH_BITS)
    }

    fn used(self) -> impl Iterator<Item = usize> {
        places(self.0 & Marks::HIGH_BITS)
    }

    #[inline(always)]
    fn take_place(&mut self, hash: u64) -> Option<usize> {
        let place = places(!self.0 & Marks::HIGH_BITS).next()?;
        self.0 |= Marks::mark(hash) << (8 * place);
        Some(place)
    }

    fn free_place(&mut self, place: usize) {
        self.0 &= !(0xFF << (8 * place));
    }

    fn has_more(self) -> bool {
        self.0 & Marks::MORE != 0
    }

    fn set_more(&mut self, more: bool) {
        self.0 = (self.0 & !Marks::MORE) | (u32::from(more) * Marks::MORE);
    }
}

/// The bytes whose high bits are set.
#[inline(always)]
fn places(mut high_bits: u32) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let place = (high_bits != 0).then(|| high_bits.trailing_zeros() as usize / 8)?;
        high_bits &= high_bits - 1;
        Some(place)
    })
}

#[cfg(test)]
mod tests {
    use super::super::hash::SecretHash;
    use super::*;
    use std::collections::BTreeSet;

    /// Method: few numbers come and go at random in two shards, with marks that are the same or next to each other.
    #[test]
    fn a_number_is_found_while_it_is_there_whether_in_a_front_or_behind_it() {
        let hash_of =
            |number: u32| u64::from(number % 3) << 57 | u64::from(number % 2) << SHARD_SHIFT;
        let (mut table, mut there) = (Table::new(2), BTreeSet::new());
        let random = SecretHash::new(1);
        for step in 0..5000_u32 {
            let number = (random.key(&step.to_le_bytes()) % 12) as u32;
            if there.remove(&number) {
                table.remove(hash_of(number), number, hash_of);
            } else {
                there.insert(number);
                table.insert(hash_of(number), number, hash_of);
            }
            let find = |number| table.find(hash_of(number), |other| other == number);
            let found: Vec<u32> = (0..12).filter_map(find).collect();
            let mut listed: Vec<u32> = table.shard(0).chain(table.shard(1)).collect();
            listed.sort_unstable();
            assert_eq!(found, Vec::from_iter(there.iter().copied()));
            assert_eq!((table.len(), listed), (found.len(), found));
        }
    }
}
