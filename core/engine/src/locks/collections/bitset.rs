//! A hierarchical bit set that finds the next member in logarithmic time.

const WORD_BITS: usize = u64::BITS as usize;

/// A set of small integers, which grows to fit its highest member.
#[derive(Default)]
pub(crate) struct BitSet {
    words: Vec<u64>,
    /// The indexes of the non-zero words, which let a search skip the empty ones. A search only
    /// skips forward, so index 0 is left out. A set of one word thus needs no summary, which ends
    /// the recursion.
    summary: Option<Box<BitSet>>,
}

impl BitSet {
    #[inline]
    pub(crate) fn insert(&mut self, member: usize) {
        let index = member / WORD_BITS;
        if self.words.get(index).is_none_or(|&word| word == 0) {
            self.add_word(index);
        }
        self.words[index] |= 1 << (member % WORD_BITS);
    }

    /// Prepares a word for its first member.
    #[cold]
    fn add_word(&mut self, index: usize) {
        if index >= self.words.len() {
            self.words.resize(index + 1, 0);
        }
        if index > 0 {
            self.summary.get_or_insert_default().insert(index);
        }
    }

    pub(crate) fn remove(&mut self, member: usize) {
        let index = member / WORD_BITS;
        let Some(word) = self.words.get_mut(index) else {
            return;
        };

        *word &= !(1 << (member % WORD_BITS));
        if *word == 0
            && let Some(summary) = &mut self.summary
        {
            summary.remove(index);
        }
    }

    pub(crate) fn contains(&self, member: usize) -> bool {
        let word = self.words.get(member / WORD_BITS);
        word.is_some_and(|word| word >> (member % WORD_BITS) & 1 == 1)
    }

    /// Returns the lowest member that is at least `from`.
    pub(crate) fn first_from(&self, from: usize) -> Option<usize> {
        let mut index = from / WORD_BITS;
        let mut word = self.words.get(index)? & (u64::MAX << (from % WORD_BITS));
        if word == 0 {
            index = self.summary.as_ref()?.first_from(index + 1)?;
            word = self.words[index];
        }

        Some(index * WORD_BITS + word.trailing_zeros() as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn matches_btree_set() {
        let mut rng = fastrand::Rng::with_seed(1);
        for range in [3, 70, 5000, 300_000] {
            let mut bits = BitSet::default();
            let mut model = BTreeSet::new();

            for _ in 0..4000 {
                let member = rng.usize(..range);
                let next = model.range(member..).next().copied();
                assert_eq!(bits.first_from(member), next);
                assert_eq!(bits.contains(member), next == Some(member));

                if rng.bool() {
                    bits.insert(member);
                    model.insert(member);
                } else {
                    bits.remove(next.unwrap_or(member));
                    model.remove(&next.unwrap_or(member));
                }
            }
        }
    }
}
