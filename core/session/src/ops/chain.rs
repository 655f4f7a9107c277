//! Pipelines the acquires of a lock set (Lock sets 5).
//!
//! The request for the current key is followed by a *chain* of requests for the next keys. The
//! server executes each only if it has granted the one before at once, and skips it otherwise. When
//! the acquire continues with the next key, that key's request is therefore already in flight.
//!
//! A chain is never resent. If the request before it has to be resent, or its grant has to be
//! confirmed, the chain is cancelled, and the set continues key by key. Otherwise it could hold
//! later keys, without renewing them, while it waits for an earlier one.
//!
//! Other calls then send no chain until the client receives a grant. Otherwise every call that fails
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

/// The keys of a set that follow the current key, and the state of their chain.
pub(super) struct LaterKeys {
    /// The chained requests of the exchange are for the first of these keys.
    keys: VecDeque<Key>,
    /// The limit on the length of the next chain. It halves whenever the server skips a part of a
    /// chain, or else a set whose keys are all busy would send a quadratic number of requests.
    chain_limit: usize,
    /// The number of keys that followed the last chain, if there was one.
    keys_after_chain: Option<usize>,
    /// The tags that cancel the chained requests for the first keys, once the chain is cancelled.
    cancelled: VecDeque<Tag>,
}

impl LaterKeys {
    pub(super) fn new(keys: impl Iterator<Item = Key>) -> LaterKeys {
        LaterKeys {
            keys: keys.collect(),
            chain_limit: MAX_SET_KEYS,
            keys_after_chain: None,
            cancelled: VecDeque::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Removes the next key. Also returns the cancel tag of its chained request, if that request
    /// was cancelled.
    pub(super) fn pop(&mut self) -> Option<(Key, Option<Tag>)> {
        Some((self.keys.pop_front()?, self.cancelled.pop_front()))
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
        let pool = &cx.router.pool;
        if cx.chains_paused || !pool.is_own(slot) || !pool[slot].supports_chains() {
            return;
        }

        // If the last chain included the current key, the server has skipped that request.
        let was_skipped = self
            .keys_after_chain
            .is_some_and(|count| self.keys.len() >= count);
        if was_skipped && self.chain_limit > MIN_CHAIN_LIMIT {
            self.chain_limit /= 2;
        }

        let buffered = |cx: &OpContext| cx.router.pool[slot].stream.send_buffer.len();
        let end = buffered(cx) + MAX_CHAIN_BYTES;

        let mut previous = first;
        let mut unchained = self.keys.len();
        for key in self.keys.iter().take(self.chain_limit) {
            if buffered(cx) >= end {
                break;
            }

            // The request must not overtake another for its key, such as a release (Clients 14).
            if cx.router.is_pinned_elsewhere(key, exchange.id, slot) {
                break;
            }

            let tag = cx.tags.allocate();
            let request = request(key.as_ref(), tag, Some(previous));
            exchange.send_chained(&request, tag, slot, &mut cx.router, cx.now);
            previous = tag;
            unchained -= 1;
        }
        self.keys_after_chain = Some(unchained);
    }

    /// Cancels the unanswered chained requests, if there are any, and sends no further chain.
    ///
    /// With `same_connection`, each cancel is first sent on the connection of its request.
    pub(super) fn cancel_chain(
        &mut self,
        has_min_hold: bool,
        same_connection: bool,
        exchange: &mut Exchange,
        cx: &mut OpContext,
    ) {
        let chain = exchange.take_chain(&mut cx.router);
        for (key, sent) in self.keys.iter().zip(chain) {
            let tag = Tag {
                attempt: 1,
                ..sent.tag
            };
            self.cancelled.push_back(tag);
            self.chain_limit = 0;
            cx.chains_paused = true;

            if has_min_hold {
                cx.late_grants.waive_min_hold(tag);
            }
            CancelOp::start(key.clone(), tag, same_connection.then_some(sent), cx);
        }
    }
}
