//! The grants whose eviction a node has read. Their tokens can become stale at any moment. Unlike a
//! [target](super::targets), such a grant must keep its key (Eviction 2).

use super::agreement::AGREEMENT_TIME;
use crate::time::Micros;
use fairlock_protocol::Token;
use std::collections::BTreeMap;

/// When a node last read an eviction of each grant.
#[derive(Default)]
pub(super) struct Evictions(BTreeMap<Token, Micros>);

impl Evictions {
    pub(super) fn insert(&mut self, now: Micros, token: Token) {
        self.0.insert(token, now);
    }

    pub(super) fn contains(&self, token: Token) -> bool {
        self.0.contains_key(&token)
    }

    /// Returns whether the notification may still be in flight.
    pub(super) fn is_recent(&self, now: Micros, token: Token) -> bool {
        let read_at = self.0.get(&token);
        read_at.is_some_and(|time| now < time + AGREEMENT_TIME)
    }
}
