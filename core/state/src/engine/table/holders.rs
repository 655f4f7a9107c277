//! The holders of one key.

use crate::engine::collections::Slot;
use crate::record::RequestId;
use fairlock_protocol::{Mode, Token};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// The attributes under which a holder is indexed.
#[derive(Clone, Copy)]
pub(super) struct HolderKey {
    pub(super) token: Token,
    pub(super) request: Option<RequestId>,
    pub(super) mode: Mode,
}

/// A set of grants, ordered by token. Operations take logarithmic time.
///
/// Most keys have one holder, of which only the slot is stored. Methods use their `key_of` argument
/// to look up its attributes.
#[derive(Default)]
pub(crate) enum Holders {
    #[default]
    None,
    One(Slot),
    /// Has had several holders, and still has at least one.
    Many(Box<Index>),
}

#[derive(Default)]
pub(crate) struct Index {
    by_token: BTreeMap<Token, Slot>,
    /// After a merge, one request can have several tokens.
    by_request: BTreeMap<(RequestId, u64), Slot>,
    /// The number of holders in each mode. Only a merge adds a second mode.
    modes: Vec<(Mode, u32)>,
}

impl Index {
    fn insert(&mut self, slot: Slot, key: HolderKey) {
        self.by_token.insert(key.token, slot);
        if let Some(request) = key.request {
            self.by_request.insert((request, key.token.get()), slot);
        }
        match self.modes.iter_mut().find(|(mode, _)| *mode == key.mode) {
            Some((_, count)) => *count += 1,
            None => self.modes.push((key.mode, 1)),
        }
    }

    fn remove(&mut self, key: HolderKey) {
        self.by_token.remove(&key.token);
        if let Some(request) = key.request {
            self.by_request.remove(&(request, key.token.get()));
        }
        self.modes.retain_mut(|(mode, count)| {
            *count -= u32::from(*mode == key.mode);
            *count > 0
        });
    }
}

impl Holders {
    pub(crate) fn len(&self) -> u32 {
        match self {
            Self::None => 0,
            Self::One(_) => 1,
            Self::Many(index) => index.by_token.len() as u32,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    pub(super) fn insert(&mut self, slot: Slot, key_of: impl Fn(Slot) -> HolderKey) {
        match self {
            Self::None => *self = Self::One(slot),
            Self::One(first) => {
                let mut index = Box::<Index>::default();
                index.insert(*first, key_of(*first));
                index.insert(slot, key_of(slot));
                *self = Self::Many(index);
            }
            Self::Many(index) => index.insert(slot, key_of(slot)),
        }
    }

    /// Removes a member, whose attributes must not have changed.
    pub(super) fn remove(&mut self, slot: Slot, key_of: impl Fn(Slot) -> HolderKey) {
        match self {
            Self::Many(index) if index.by_token.len() > 1 => index.remove(key_of(slot)),
            _ => *self = Self::None,
        }
    }

    pub(super) fn find_token(
        &self,
        token: Token,
        key_of: impl Fn(Slot) -> HolderKey,
    ) -> Option<Slot> {
        match self {
            Self::Many(index) => index.by_token.get(&token).copied(),
            _ => self.single().filter(|&slot| key_of(slot).token == token),
        }
    }

    pub(super) fn find_request(
        &self,
        id: RequestId,
        key_of: impl Fn(Slot) -> HolderKey,
    ) -> Option<Slot> {
        match self {
            Self::Many(index) => {
                let mut grants = index.by_request.range((id, 0)..=(id, u64::MAX));
                grants.next().map(|(_, &slot)| slot)
            }
            _ => self
                .single()
                .filter(|&slot| key_of(slot).request == Some(id)),
        }
    }

    /// Returns whether all holders have `mode`, and it allows `additional` more of them (Shared
    /// locks and semaphores 1).
    pub(super) fn allow(
        &self,
        mode: Mode,
        additional: u32,
        key_of: impl Fn(Slot) -> HolderKey,
    ) -> bool {
        self.len() + additional <= mode.capacity()
            && match self {
                Self::Many(index) => index.modes.iter().all(|&(other, _)| other == mode),
                _ => self.single().is_none_or(|slot| key_of(slot).mode == mode),
            }
    }

    /// Iterates in token order over the holders whose tokens exceed `after`.
    pub(super) fn iter(
        &self,
        after: Option<Token>,
        key_of: impl Fn(Slot) -> HolderKey,
    ) -> impl DoubleEndedIterator<Item = Slot> {
        let indexed = match self {
            Self::Many(index) => index
                .by_token
                .range((after.map_or(Unbounded, Excluded), Unbounded)),
            _ => Default::default(),
        };
        let single = self
            .single()
            .filter(|&slot| Some(key_of(slot).token) > after);
        indexed.map(|(_, &slot)| slot).chain(single)
    }

    pub(super) fn check_invariants(&self, key_of: impl Fn(Slot) -> HolderKey) {
        if let Self::Many(index) = self {
            let mut rebuilt = Index::default();
            for &slot in index.by_token.values() {
                rebuilt.insert(slot, key_of(slot));
            }
            assert!(!index.by_token.is_empty());
            assert_eq!(index.by_token, rebuilt.by_token);
            assert_eq!(index.by_request, rebuilt.by_request);
            assert_eq!(index.modes.len(), rebuilt.modes.len());
            assert!(
                rebuilt
                    .modes
                    .iter()
                    .all(|count| index.modes.contains(count))
            );
        }
    }

    fn single(&self) -> Option<Slot> {
        match *self {
            Self::One(slot) => Some(slot),
            _ => None,
        }
    }
}
