//! Routes requests to connections and replies to operations.

use super::connection::Connection;
use super::pool::Pool;
use super::types::{OperationId, Slot};
use crate::protocol::{Key, Role, Tag};
use std::collections::BTreeMap;

/// Where a request should go.
#[derive(Clone, Copy)]
pub(super) enum Route {
    Ready(Slot),
    /// The connection to the active node is not established yet.
    Connecting(Slot),
    /// No connection is established.
    Unavailable,
}

/// Ties a key to a connection. Ordered by key, then by creation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyPin(Key, u64);

pub(super) struct Router {
    pub(super) pool: Pool,
    /// The round-robin position.
    last_slot: Slot,
    /// The connection last used by each pending release or cancel. New requests for the key use
    /// the same connection, so that they cannot overtake it. The newest pin of a key wins.
    pinned_keys: BTreeMap<KeyPin, Slot>,
    last_pin: u64,
    /// The operation that each tag number belongs to.
    tags: BTreeMap<u64, OperationId>,
}

impl Router {
    pub(super) fn new(pool: Pool) -> Router {
        Router {
            pool,
            last_slot: 0,
            pinned_keys: BTreeMap::new(),
            last_pin: 0,
            tags: BTreeMap::new(),
        }
    }

    /// Chooses the connection that `key` is pinned to, or else the next one in turn.
    pub(super) fn route(&mut self, key: Option<&Key>) -> Route {
        match key.and_then(|key| self.pinned_slot(key)) {
            Some(slot) if self.pool[slot].is_up() => Route::Ready(slot),
            _ => self.round_robin(None),
        }
    }

    /// Chooses among the connections to the active node or, if there are none, among all.
    /// Returns `avoid` only if it is the sole candidate.
    pub(super) fn round_robin(&mut self, avoid: Option<Slot>) -> Route {
        let pool = &self.pool;
        let next = |eligible: &dyn Fn(&Connection) -> bool| {
            pool.iter()
                .filter(|c| c.is_up() && eligible(c))
                .map(|c| c.id.slot)
                .min_by_key(|slot| (Some(*slot) == avoid, *slot <= self.last_slot))
        };
        let mut choice = None;
        if let Some(active) = pool.active() {
            choice = next(&|c| c.leads_to(active));
            if choice.is_none()
                && let Some(slot) = pool
                    .iter()
                    .position(|c| c.is_connecting() && c.leads_to(active))
            {
                return Route::Connecting(slot);
            }
        }
        let seed_up = pool.is_seed_up();
        let usable = |c: &Connection| c.is_seed || !seed_up;
        let choice = choice
            .or_else(|| next(&|c| usable(c) && c.role == Some(Role::Active)))
            .or_else(|| next(&usable));
        let Some(slot) = choice else {
            return Route::Unavailable;
        };
        if choice != avoid {
            self.last_slot = slot;
        }
        Route::Ready(slot)
    }

    fn pinned_slot(&self, key: &Key) -> Option<Slot> {
        let end = KeyPin(key.clone(), u64::MAX);
        let (KeyPin(pinned, _), slot) = self.pinned_keys.range(..end).next_back()?;
        (pinned == key).then_some(*slot)
    }

    pub(super) fn new_pin(&mut self, key: &Key) -> KeyPin {
        self.last_pin += 1;
        KeyPin(key.clone(), self.last_pin)
    }

    pub(super) fn pin(&mut self, pin: &KeyPin, slot: Slot) {
        self.pinned_keys.insert(pin.clone(), slot);
    }

    pub(super) fn unpin(&mut self, pin: &KeyPin) {
        self.pinned_keys.remove(pin);
    }

    pub(super) fn tag_owner(&self, tag: Tag) -> Option<OperationId> {
        self.tags.get(&tag.number).copied()
    }

    pub(super) fn register_tag(&mut self, tag: Tag, owner: OperationId) {
        self.tags.insert(tag.number, owner);
    }

    pub(super) fn unregister_tag(&mut self, tag: Tag) {
        self.tags.remove(&tag.number);
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.tags.is_empty() && self.pinned_keys.is_empty()
    }
}
