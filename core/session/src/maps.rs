//! Returns the memory of a hash map after a load peak.

use rustc_hash::FxHashMap;
use std::hash::Hash;

/// A map is never shrunk below this capacity.
const MIN_CAPACITY: usize = 1024;

/// Removes `key`, and shrinks the map as it empties.
///
/// The map keeps room for four times its entries, so that it is not reallocated again and again
/// while its size varies.
pub fn remove<K: Eq + Hash, V>(map: &mut FxHashMap<K, V>, key: &K) -> Option<V> {
    let value = map.remove(key)?;
    if map.capacity() > 2 * MIN_CAPACITY {
        map.shrink_to(MIN_CAPACITY.max(4 * map.len()));
    }
    Some(value)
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
}
