//! Hash maps that return their memory after a load peak.

use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::hash::Hash;

/// A map is never shrunk below this capacity.
const MIN_CAPACITY: usize = 1024;

/// Removes `key`, and shrinks the map as it empties.
///
/// The map keeps room for four times its entries, so that it is not reallocated again and again
/// while its size varies.
pub fn remove<K: Eq + Hash, V>(map: &mut FxHashMap<K, V>, key: &K) -> Option<V> {
    let value = map.remove(key)?;
    shrink(map);
    Some(value)
}

fn shrink<K: Eq + Hash, V>(map: &mut FxHashMap<K, V>) {
    if map.capacity() > 2 * MIN_CAPACITY {
        map.shrink_to(MIN_CAPACITY.max(4 * map.len()));
    }
}

/// Maps a key to an ordered set of values. It is meant for keys that usually have only one.
pub(crate) struct MultiMap<K, V>(FxHashMap<K, Values<V>>);

/// The values of a key. There is at least one.
enum Values<V> {
    One(V),
    Many(BTreeSet<V>),
}

impl<K, V> Default for MultiMap<K, V> {
    fn default() -> Self {
        MultiMap(FxHashMap::default())
    }
}

impl<K: Eq + Hash, V: Copy + Ord> MultiMap<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.0
            .entry(key)
            .and_modify(|values| match values {
                Values::One(only) => *values = Values::Many(BTreeSet::from([*only, value])),
                Values::Many(set) => _ = set.insert(value),
            })
            .or_insert(Values::One(value));
    }

    /// Removes `value` from `key`, if it is there.
    pub(crate) fn remove(&mut self, key: K, value: V) {
        let Entry::Occupied(mut entry) = self.0.entry(key) else {
            return;
        };

        let was_last = match entry.get_mut() {
            Values::One(only) => *only == value,
            Values::Many(set) => set.remove(&value) && set.is_empty(),
        };
        if was_last {
            entry.remove();
            shrink(&mut self.0);
        }
    }

    /// Returns the values of `key` in ascending order.
    pub(crate) fn get(&self, key: K) -> impl DoubleEndedIterator<Item = V> {
        let (one, many) = match self.0.get(&key) {
            Some(Values::One(only)) => (Some(only), None),
            Some(Values::Many(set)) => (None, Some(set)),
            None => (None, None),
        };
        one.into_iter().chain(many.into_iter().flatten()).copied()
    }

    /// Returns the greatest value of `key` that is less than `limit`.
    pub(crate) fn last_before(&self, key: K, limit: V) -> Option<V> {
        match self.0.get(&key)? {
            Values::One(only) => (*only < limit).then_some(*only),
            Values::Many(set) => set.range(..limit).next_back().copied(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn contains(&self, key: K, value: V) -> bool {
        match self.0.get(&key) {
            Some(Values::One(only)) => *only == value,
            Some(Values::Many(set)) => set.contains(&value),
            None => false,
        }
    }

    /// Counts the values of all keys.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn len(&self) -> usize {
        let len = |values: &Values<V>| match values {
            Values::One(_) => 1,
            Values::Many(set) => set.len(),
        };
        self.0.values().map(len).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptied_map_gives_up_its_capacity() {
        let mut map: FxHashMap<_, _> = (0..20_000).map(|key| (key, key)).collect();
        for key in 0..20_000 {
            assert_eq!(remove(&mut map, &key), Some(key));
        }
        assert!(map.capacity() <= 2 * MIN_CAPACITY);
    }

    #[test]
    fn multimap_orders_the_values_of_a_key() {
        let mut map = MultiMap::default();
        map.insert('b', 7);
        for value in [2, 3, 1] {
            map.insert('a', value);
        }

        assert_eq!(Vec::from_iter(map.get('a')), [1, 2, 3]);
        assert_eq!(map.last_before('a', 3), Some(2));
        assert_eq!(map.last_before('b', 7), None);
        assert_eq!(map.last_before('b', 8), Some(7));

        // Removing a value that a key does not have leaves the others.
        for key in ['a', 'b'] {
            map.remove(key, 9);
        }
        assert_eq!(map.len(), 4);

        for (key, value) in [('a', 1), ('a', 2), ('a', 3), ('b', 7)] {
            map.remove(key, value);
        }
        assert!(map.is_empty());
    }
}
