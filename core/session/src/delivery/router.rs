//! Routes requests to connections and replies to operations.
//!
//! [`node_selector`](crate::pool::node_selector) defines *own node* and *suspect*.

use crate::io::{KeyHash, OperationId, PoolSlot};
use crate::maps::{self, MultiMap};
use crate::pool::Pool;
use crate::pool::node_selector::Rank;
use fairlock_protocol::{Key, Tag};
use rustc_hash::FxHashMap;

/// Where a request should go.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Ready(PoolSlot),
    /// The connection to the active node is not established yet.
    Connecting(PoolSlot),
    /// No connection is established.
    Unavailable,
}

/// The pool, with the tags and connections of the unanswered requests.
pub(crate) struct Router {
    pub(crate) pool: Pool,
    /// The connections of unanswered requests, by key and then in call order. Such an entry *pins*
    /// the key: later requests for it normally use the same connection, so that they do not
    /// overtake the earlier request (Clients 14). [`Self::route`] has the exceptions. Keys whose
    /// hashes collide share a connection in the same way.
    pins: MultiMap<KeyHash, (OperationId, PoolSlot)>,
    /// The operation that each tag number belongs to.
    owners: FxHashMap<u64, OperationId>,
    /// The number of requests in the chains of all exchanges.
    chained_requests: usize,
}

impl Router {
    pub(crate) fn new(pool: Pool) -> Router {
        Router {
            pool,
            pins: MultiMap::default(),
            owners: FxHashMap::default(),
            chained_requests: 0,
        }
    }

    /// Chooses a connection for the operation `id`, which last used the slot `previous`.
    pub(crate) fn route(
        &mut self,
        key: Option<KeyHash>,
        id: OperationId,
        previous: Option<PoolSlot>,
    ) -> Route {
        let pinned = key.and_then(|key| self.pinned_slot(key, id));

        // A first transmission follows the pin even if a better connection exists. A standby
        // redirects requests in order, so the call order survives. For a retry, or if the pinned
        // node is suspect, the pin is only a preference that `choose` weighs.
        let is_usable =
            |slot: &PoolSlot| self.pool[*slot].is_up() && self.pool.rank(*slot) < Rank::Suspect;
        let followed = pinned.filter(|slot| previous.is_none() && is_usable(slot));

        match followed.or_else(|| self.pool.choose(pinned, previous)) {
            Some(slot) if self.pool[slot].is_up() => Route::Ready(slot),
            Some(slot) => Route::Connecting(slot),
            None => Route::Unavailable,
        }
    }

    /// Returns the connection of the request for `key` that precedes the operation `id`.
    ///
    /// If there are only later requests, returns the connection of the last, provided that it leads
    /// to the own node. An acquire that restarts is older than the release of its own grant, but
    /// must not overtake that release.
    fn pinned_slot(&self, key: KeyHash, id: OperationId) -> Option<PoolSlot> {
        // Look up the key's last request first. Usually there is none, or it precedes `id`.
        let (last, slot) = self.pin_before(key, OperationId(u64::MAX))?;
        if last < id {
            return Some(slot);
        }

        match self.pin_before(key, id) {
            Some((_, slot)) => Some(slot),
            None => self.pool.is_own(slot).then_some(slot),
        }
    }

    /// Returns whether the operation `id` would overtake a request for `key` by using `slot`.
    pub(crate) fn is_pinned_elsewhere(&self, key: &Key, id: OperationId, slot: PoolSlot) -> bool {
        self.pinned_slot(KeyHash::of(key), id)
            .is_some_and(|pinned| pinned != slot)
    }

    /// Returns the last pinned request for `key` that precedes `id`, and its connection.
    pub(crate) fn pin_before(
        &self,
        key: KeyHash,
        id: OperationId,
    ) -> Option<(OperationId, PoolSlot)> {
        self.pins.last_before(key, (id, PoolSlot::MIN))
    }

    pub(crate) fn pin(&mut self, key: KeyHash, id: OperationId, slot: PoolSlot) {
        self.pins.insert(key, (id, slot));
    }

    pub(crate) fn unpin(&mut self, key: KeyHash, id: OperationId, slot: PoolSlot) {
        self.pins.remove(key, (id, slot));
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

    pub(crate) fn chained_requests(&self) -> usize {
        self.chained_requests
    }

    /// Registers the tag of a request that joins a chain.
    pub(crate) fn register_chained(&mut self, tag: Tag, owner: OperationId) {
        self.register_tag(tag, owner);
        self.chained_requests += 1;
    }

    /// Frees the tag of a request that leaves its chain.
    pub(crate) fn unregister_chained(&mut self, tag: Tag) {
        self.unregister_tag(tag);
        self.chained_requests -= 1;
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

            if let Some(key) = exchange.key().map(KeyHash::of)
                && let Some(sent) = exchange.current()
                && self.pins.contains(key, (exchange.id, sent.connection.slot))
            {
                pins += 1;
            }
        }

        let chained = exchanges.iter().map(|exchange| exchange.chain_len());
        assert_eq!(self.chained_requests, chained.sum());
        assert_eq!(self.owners, tags);
        assert_eq!(self.pins.len(), pins, "a pin has outlived its transmission");
        for (connection, count) in self.pool.iter().zip(in_flight) {
            assert_eq!(connection.stream.liveness.in_flight(), count);
        }
    }
}
