//! Remembers the long grants whose start or current lease is not durable yet (Durability 8).

use fairlock_protocol::Token;
use rustc_hash::FxHashMap;

/// Beyond this many grants, all count as unsynced until the latest is durable. That bounds the
/// memory of a standby whose journal has failed.
const MAX_GRANTS: usize = 1 << 16;
/// The capacity that the map keeps once the grants are durable.
const RETAINED_GRANTS: usize = 256;

/// For each long grant, the log entry that must be durable before a reply may confirm it.
pub(super) struct UnsyncedGrants {
    entries: FxHashMap<Token, u64>,
    /// The entry for all grants that are not listed.
    floor: u64,
}

impl UnsyncedGrants {
    /// Starts with a table whose grants are all contained in the log up to `index`.
    pub(super) fn new(index: u64) -> Self {
        Self {
            entries: FxHashMap::default(),
            floor: index,
        }
    }

    /// Records that the log up to `index` starts or lengthens a long grant.
    pub(super) fn insert(&mut self, token: Token, index: u64) {
        if self.entries.len() < MAX_GRANTS {
            self.entries.insert(token, index);
        } else {
            *self = Self::new(index);
        }
    }

    pub(super) fn index_of(&self, token: Token) -> u64 {
        self.entries.get(&token).copied().unwrap_or(self.floor)
    }

    /// Forgets the grants whose entries are at or below `durable`.
    pub(super) fn remove_durable(&mut self, durable: u64) {
        self.entries.retain(|_, index| *index > durable);
        self.entries.shrink_to(RETAINED_GRANTS);
    }
}
