//! Pipelines the acquires of a lock set (Lock sets 5).
//!
//! The request for the current key is followed by a *chain* of requests for the next keys. The
//! server executes each only if it has granted the one before at once, and skips it otherwise. When
//! the acquire continues with the next key, that key's request is therefore already in flight.
//!
//! A chain is never resent. If the request before it has to be resent, or its grant has to be
//! confirmed, the chain is cancelled. Otherwise the set could hold later keys, without renewing
//! them, while it waits for an earlier one.
//!
//! No call then sends a chain until the client receives a grant. Otherwise every call that fails
//! during an outage would leave a cancel for each of its keys.

use super::cancel::CancelOp;
use super::operation::OpContext;
use crate::delivery::exchange::Exchange;
use crate::io::PoolSlot;
use crate::namespace::MAX_SET_KEYS;
use fairlock_protocol::{Key, KeyRef, Request, Tag};
use std::collections::VecDeque;

/// The lowest limit on the length of a chain.
const MIN_CHAIN_LIMIT: usize = 16;
/// The limit on the size of a chain. Its cancels queue behind it, and a closing client waits only
/// briefly for those.
const MAX_CHAIN_BYTES: usize = 64 << 10;
/// The limit on the unanswered chained requests of all calls. A failover turns each into a cancel,
/// which delays the client's other requests.
const MAX_CHAINED_REQUESTS: usize = 8192;

/// A key of a set that has not had its turn.
pub(super) struct LaterKey {
    pub(super) key: Key,
    /// The cancel tags of its chained requests that were given up.
    pub(super) cancelled: Vec<Tag>,
}

/// The keys of a set that follow the current key, and the state of their chain.
pub(super) struct LaterKeys {
    /// The chained requests of the exchange are for the first of these keys.
    keys: VecDeque<LaterKey>,
    /// The limit on the length of the next chain. It halves whenever a part of a chain is skipped
    /// or cancelled, or else a set whose keys are all busy would send a quadratic number of
    /// requests.
    chain_limit: usize,
    /// The number of keys that followed the last chain, if there was one.
    keys_after_chain: Option<usize>,
}

impl LaterKeys {
    pub(super) fn new(keys: impl Iterator<Item = Key>) -> LaterKeys {
        let later_key = |key| LaterKey {
            key,
            cancelled: Vec::new(),
        };
        LaterKeys {
            keys: keys.map(later_key).collect(),
            chain_limit: MAX_SET_KEYS,
            keys_after_chain: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn pop(&mut self) -> Option<LaterKey> {
        self.keys.pop_front()
    }

    /// Sends no further chain for this set.
    pub(super) fn stop_chaining(&mut self) {
        self.chain_limit = 0;
    }

    /// Sends a chain behind the request with the tag `first`, which `exchange` has just sent on
    /// `slot`. `request` builds an acquire from its key, its tag and its predecessor's tag.
    pub(super) fn send_chain<'a>(
        &'a mut self,
        first: Tag,
        slot: PoolSlot,
        request: impl Fn(KeyRef<'a>, Tag, Option<Tag>) -> Request<'a>,
        exchange: &mut Exchange,
        cx: &mut OpContext,
    ) {
        // Any other node would probably redirect the whole chain.
        if cx.chains_paused || !cx.router.pool.is_own(slot) {
            return;
        }

        // If the last chain included the current key, that request was skipped or cancelled.
        let was_cut_short = self
            .keys_after_chain
            .is_some_and(|count| self.keys.len() >= count);
        if was_cut_short && self.chain_limit > MIN_CHAIN_LIMIT {
            self.chain_limit /= 2;
        }

        let buffered = |cx: &OpContext| cx.router.pool[slot].stream.send_buffer.len();
        let end = buffered(cx) + MAX_CHAIN_BYTES;

        let mut previous = first;
        let mut unchained = self.keys.len();
        for LaterKey { key, cancelled } in self.keys.iter().take(self.chain_limit) {
            if buffered(cx) >= end || cx.router.chained_requests() >= MAX_CHAINED_REQUESTS {
                break;
            }

            // The request must not overtake another for its key, such as a release (Clients 14).
            if cx.router.is_pinned_elsewhere(key, exchange.id, slot) {
                break;
            }

            repeat_cancels(key, cancelled, slot, cx);
            let tag = cx.tags.allocate();
            let request = request(key.as_ref(), tag, Some(previous));
            exchange.send_chained(&request, tag, slot, &mut cx.router, cx.now);
            previous = tag;
            unchained -= 1;
        }
        self.keys_after_chain = Some(unchained);
    }

    /// Cancels the unanswered chained requests, if there are any.
    ///
    /// With `same_connection`, each cancel is first sent on the connection of its request.
    pub(super) fn cancel_chain(
        &mut self,
        has_min_hold: bool,
        same_connection: bool,
        exchange: &mut Exchange,
        cx: &mut OpContext,
    ) {
        for later in &mut self.keys {
            let Some(sent) = exchange.pop_chained(&mut cx.router) else {
                break;
            };

            let tag = Tag {
                attempt: 1,
                ..sent.tag
            };
            later.cancelled.push(tag);
            cx.chains_paused = true;

            if has_min_hold {
                cx.late_grants.waive_min_hold(tag);
            }
            CancelOp::start(later.key.clone(), tag, same_connection.then_some(sent), cx);
        }
    }
}

/// Repeats on `slot` the cancels of the chained requests for `key`, ahead of a new request for it.
///
/// A chained request may still hold the key if its cancel is delayed, and the new request would then
/// find the key busy. Each [`CancelOp`] awaits its own reply.
pub(super) fn repeat_cancels(key: &Key, tags: &[Tag], slot: PoolSlot, cx: &mut OpContext) {
    for &tag in tags {
        let key = key.as_ref();
        cx.router.pool[slot].send(&Request::Cancel { key, tag }, tag, cx.now);
    }
}
