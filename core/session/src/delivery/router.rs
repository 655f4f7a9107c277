//! Routes requests to connections and replies to operations.

use crate::io::{KeyHash, OperationId, PoolSlot};
use crate::maps;
use crate::pool::Pool;
use crate::pool::connection::Connection;
use fairlock_protocol::Tag;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// Where a request should go.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Ready(PoolSlot),
    /// The connection to the active node is not established yet.
    Connecting(PoolSlot),
    /// No connection is established.
    Unavailable,
}

pub(crate) struct Router {
    pub(crate) pool: Pool,
    /// The round-robin position.
    last_slot: PoolSlot,
    /// The connection of each unanswered request, by key and then in call order. Later requests
    /// for the key use the same connection, so that they cannot overtake it. Keys whose hashes
    /// collide share a connection in the same way.
    pins: BTreeMap<(KeyHash, OperationId), PoolSlot>,
    /// The operation that each tag number belongs to.
    owners: FxHashMap<u64, OperationId>,
}

impl Router {
    pub(crate) fn new(pool: Pool) -> Router {
        Router {
            pool,
            last_slot: 0,
            pins: BTreeMap::new(),
            owners: FxHashMap::default(),
        }
    }

    /// Chooses a connection for the operation `id`, which last used the slot `previous`.
    pub(crate) fn route(
        &mut self,
        key: Option<KeyHash>,
        id: OperationId,
        previous: Option<PoolSlot>,
    ) -> Route {
        match key.and_then(|key| self.pinned_slot(key, id)) {
            // A new request follows even to a standby, which redirects requests in order.
            Some(slot) if previous.is_none() && self.pool[slot].is_healthy() => Route::Ready(slot),
            pinned => self.choose(pinned, previous),
        }
    }

    pub(crate) fn round_robin(&mut self) -> Route {
        self.choose(None, None)
    }

    /// Chooses among the connections that most likely lead to the active node: `prefer` if it is
    /// one of them, or else the next in turn. Returns a stalled one, or else `avoid`, only if
    /// there is no other candidate.
    fn choose(&mut self, prefer: Option<PoolSlot>, avoid: Option<PoolSlot>) -> Route {
        let pool = &self.pool;
        let next = |eligible: &dyn Fn(&Connection) -> bool| {
            pool.iter()
                .filter(|c| eligible(c))
                .map(|c| c.id.slot)
                .min_by_key(|&slot| {
                    (
                        pool[slot].is_stalled(),
                        Some(slot) == avoid,
                        Some(slot) != prefer,
                        // A spare connection closes only once it is idle.
                        pool.is_spare(&pool[slot]),
                        slot <= self.last_slot,
                    )
                })
        };
        let mut choice = None;
        if let Some(active) = pool.active() {
            choice = next(&|c| c.is_healthy() && c.leads_to(active));
            if choice.is_none()
                && !pool.is_connected_to(active)
                && let Some(slot) = pool
                    .iter()
                    .position(|c| c.is_connecting() && c.leads_to(active))
            {
                return Route::Connecting(slot);
            }
        }
        let seed_healthy = pool.is_seed_healthy();
        let usable =
            |c: &Connection| c.is_healthy() && (c.is_seed || pool.is_spare(c) || !seed_healthy);
        let choice = choice
            .or_else(|| next(&|c| usable(c) && c.evidence.claims_active()))
            .or_else(|| next(&usable))
            .or_else(|| next(&Connection::is_up));
        let Some(slot) = choice else {
            return Route::Unavailable;
        };
        if choice != avoid {
            self.last_slot = slot;
        }
        Route::Ready(slot)
    }

    /// Returns the connection of the preceding request for `key` or, if there is none, of a later
    /// one at the active node. An acquire that restarts thus follows the release of its own grant.
    fn pinned_slot(&self, key: KeyHash, id: OperationId) -> Option<PoolSlot> {
        let (last, slot) = self.pin_before(key, OperationId(u64::MAX))?;
        if last < id {
            return Some(slot);
        }
        match self.pin_before(key, id) {
            Some((_, slot)) => Some(slot),
            None => self.pool.is_active(slot).then_some(slot),
        }
    }

    /// Returns the last unanswered request for `key` that precedes `id`, and its connection.
    pub(crate) fn pin_before(
        &self,
        key: KeyHash,
        id: OperationId,
    ) -> Option<(OperationId, PoolSlot)> {
        let ((pinned, id), slot) = self.pins.range(..(key, id)).next_back()?;
        (*pinned == key).then_some((*id, *slot))
    }

    pub(crate) fn pin(&mut self, key: KeyHash, id: OperationId, slot: PoolSlot) {
        self.pins.insert((key, id), slot);
    }

    pub(crate) fn unpin(&mut self, key: KeyHash, id: OperationId) {
        self.pins.remove(&(key, id));
    }

    pub(crate) fn tag_owner(&self, tag: Tag) -> Option<OperationId> {
        self.owners.get(&tag.number).copied()
    }

    pub(crate) fn register_tag(&mut self, tag: Tag, owner: OperationId) {
        self.owners.insert(tag.number, owner);
    }

    pub(crate) fn unregister_tag(&mut self, tag: Tag) {
        maps::remove(&mut self.owners, &tag.number);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.owners.is_empty() && self.pins.is_empty()
    }

    /// Checks that the tags, pins and request counts describe exactly the `exchanges`.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(&self, exchanges: &[&super::exchange::Exchange]) {
        self.pool.check_invariants();
        let mut tags = FxHashMap::default();
        let mut in_flight = vec![0; self.pool.iter().len()];
        let mut pins = 0;
        for exchange in exchanges {
            exchange.check_invariants(&self.pool);
            for number in exchange.tag_numbers() {
                let owner = tags.entry(number).or_insert(exchange.id);
                assert_eq!(*owner, exchange.id, "two operations share tag {number}");
            }
            for sent in exchange.unanswered() {
                in_flight[sent.connection.slot] += 1;
            }
            let key = exchange.key().map(KeyHash::of);
            if let Some(&slot) = key.and_then(|key| self.pins.get(&(key, exchange.id))) {
                assert_eq!(
                    exchange.current().map(|sent| sent.connection.slot),
                    Some(slot)
                );
                pins += 1;
            }
        }
        assert_eq!(self.owners, tags);
        assert_eq!(self.pins.len(), pins, "a pin has outlived its operation");
        for (connection, count) in self.pool.iter().zip(in_flight) {
            assert_eq!(connection.stream.liveness.in_flight(), count);
        }
    }
}
