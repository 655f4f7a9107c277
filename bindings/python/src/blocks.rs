//! Sets of open blocks, in which an operation does not visit the blocks of other keys. A scope
//! therefore costs the same at any depth of nesting.
//!
//! No mutex of this module stays locked during a call into Python.

use crate::scope::{ScopeBlock, guard};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// Identifies a block. A later block has a greater ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct BlockId(u64);

impl BlockId {
    /// Less than the ID of any block.
    const MIN: Self = Self(0);
    /// Greater than the ID of any block.
    const MAX: Self = Self(u64::MAX);

    pub(crate) fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// The hash of a key. A collision only adds a block to a search, whose caller compares the keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        Self(hasher.finish())
    }

    /// Hashes one key, or a list of them.
    fn of_each(keys: &Bound<'_, PyAny>) -> PyResult<Vec<Self>> {
        if let Ok(key) = keys.cast::<PyBytes>() {
            return Ok(vec![Self::of(key.as_bytes())]);
        }
        let keys: Vec<Vec<u8>> = keys.extract()?;
        Ok(keys.iter().map(|key| Self::of(key)).collect())
    }
}

/// Open blocks, by ID and by key. A block removes itself when it ends.
#[derive(Default)]
pub(crate) struct BlockIndex {
    blocks: BTreeMap<BlockId, Py<ScopeBlock>>,
    by_key: BTreeSet<(KeyHash, BlockId)>,
    /// The greatest ID that has ever been inserted.
    latest: BlockId,
}

pub(crate) type SharedIndex = Arc<Mutex<BlockIndex>>;

impl BlockIndex {
    pub(crate) fn insert(&mut self, block: &Bound<'_, ScopeBlock>) {
        let id = block.get().id();
        self.blocks.insert(id, block.clone().unbind());
        for key in block.get().keys() {
            self.by_key.insert((*key, id));
        }
        self.latest = self.latest.max(id);
    }

    pub(crate) fn remove(&mut self, block: &ScopeBlock) {
        self.blocks.remove(&block.id());
        for key in block.keys() {
            self.by_key.remove(&(*key, block.id()));
        }
    }

    /// Returns the first block that has one of `keys` and began after `after`.
    fn next_with_keys(
        &self,
        keys: &[KeyHash],
        after: Option<&ScopeBlock>,
    ) -> Option<&Py<ScopeBlock>> {
        let after = after.map_or(BlockId::MIN, ScopeBlock::id);
        let next_with_key = |key: &KeyHash| {
            let later = (Excluded((*key, after)), Included((*key, BlockId::MAX)));
            self.by_key.range(later).next().map(|(_, id)| id)
        };
        let first = keys.iter().filter_map(next_with_key).min()?;
        self.blocks.get(first)
    }
}

/// The open blocks that began in one thread or greenlet.
#[pyclass(frozen, module = "fairlock._native")]
#[derive(Default)]
pub(crate) struct OpenBlocks(SharedIndex);

impl OpenBlocks {
    pub(crate) fn index(&self) -> SharedIndex {
        Arc::clone(&self.0)
    }
}

#[pymethods]
impl OpenBlocks {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn __contains__(&self, block: &Bound<'_, ScopeBlock>) -> bool {
        guard(&self.0).blocks.contains_key(&block.get().id())
    }

    /// Returns the first block that may have one of `keys` and began after `after`.
    #[pyo3(signature = (keys, after, /))]
    fn next_with_keys(
        &self,
        keys: &Bound<'_, PyAny>,
        after: Option<Py<ScopeBlock>>,
    ) -> PyResult<Option<Py<ScopeBlock>>> {
        let hashes = KeyHash::of_each(keys)?;
        let index = guard(&self.0);
        let block = index.next_with_keys(&hashes, after.as_ref().map(Py::get));
        Ok(block.map(|block| block.clone_ref(keys.py())))
    }
}

/// The blocks of an index up to the one with the ID `last`.
#[derive(Clone)]
struct Prefix {
    index: SharedIndex,
    last: BlockId,
}

impl Prefix {
    /// Returns whether all blocks have ended. A prefix never gains a block.
    fn is_empty(&self) -> bool {
        let index = guard(&self.index);
        index.blocks.range(..=self.last).next().is_none()
    }

    /// Adds `block` to the index, and returns the prefix that ends with it. Returns `None` if that
    /// prefix would include a block of another context, or another prefix would include `block`.
    fn extended(&self, block: &Bound<'_, ScopeBlock>) -> Option<Self> {
        let id = block.get().id();
        let mut index = guard(&self.index);
        let mut beyond = index.blocks.range((Excluded(self.last), Unbounded));
        if beyond.next().is_some() || index.latest > id {
            return None;
        }

        index.insert(block);
        Some(Self {
            index: Arc::clone(&self.index),
            last: id,
        })
    }
}

/// The open blocks that enclose the code of one context. Tasks and threads inherit this value, so
/// it never gains a block.
///
/// Nested blocks share one index instead of copying it, and each context sees a prefix of that
/// index. If two contexts add a block to the same prefix, the second one starts another index.
#[pyclass(frozen, module = "fairlock._native")]
#[derive(Default)]
pub(crate) struct EnclosingBlocks {
    /// Outermost first.
    prefixes: Vec<Prefix>,
}

impl EnclosingBlocks {
    /// Returns these blocks followed by `block`, and the index to which it has added `block`.
    pub(crate) fn with(&self, block: &Bound<'_, ScopeBlock>) -> (Self, SharedIndex) {
        // The last index is reused even if its blocks have ended, which saves allocating another.
        let mut prefixes = self.prefixes.clone();
        let innermost = match prefixes.last().and_then(|last| last.extended(block)) {
            Some(extended) => {
                prefixes.pop();
                extended
            }
            None => {
                let mut index = BlockIndex::default();
                index.insert(block);
                Prefix {
                    index: Arc::new(Mutex::new(index)),
                    last: block.get().id(),
                }
            }
        };

        let index = Arc::clone(&innermost.index);
        prefixes.retain(|prefix| !prefix.is_empty());
        prefixes.push(innermost);
        (Self { prefixes }, index)
    }
}

#[pymethods]
impl EnclosingBlocks {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn __contains__(&self, block: &Bound<'_, ScopeBlock>) -> bool {
        let id = block.get().id();
        let contains =
            |prefix: &Prefix| id <= prefix.last && guard(&prefix.index).blocks.contains_key(&id);
        self.prefixes.iter().any(contains)
    }

    /// Returns the outermost block that may have one of `keys` and began after `after`.
    #[pyo3(signature = (keys, after, /))]
    fn next_with_keys(
        &self,
        keys: &Bound<'_, PyAny>,
        after: Option<Py<ScopeBlock>>,
    ) -> PyResult<Option<Py<ScopeBlock>>> {
        // Most scopes are not nested, and need not hash their keys.
        if self.prefixes.iter().all(Prefix::is_empty) {
            return Ok(None);
        }

        let hashes = KeyHash::of_each(keys)?;
        Ok(self.prefixes.iter().find_map(|prefix| {
            let index = guard(&prefix.index);
            let block = index.next_with_keys(&hashes, after.as_ref().map(Py::get))?;
            (block.get().id() <= prefix.last).then(|| block.clone_ref(keys.py()))
        }))
    }

    /// Returns the innermost block, or the innermost one that began before `before`.
    #[pyo3(signature = (*, before))]
    pub(crate) fn innermost(
        &self,
        py: Python<'_>,
        before: Option<Py<ScopeBlock>>,
    ) -> Option<Py<ScopeBlock>> {
        let before = before.map(|block| block.get().id());
        self.prefixes.iter().rev().find_map(|prefix| {
            let end = match before {
                Some(before) if before <= prefix.last => Excluded(before),
                _ => Included(prefix.last),
            };
            let index = guard(&prefix.index);
            let (_, block) = index.blocks.range((Unbounded, end)).next_back()?;
            Some(block.clone_ref(py))
        })
    }
}
