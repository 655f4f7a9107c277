//! The grants that a reply has shown to be released or expired. In Raft mode, no later reply or
//! leader may bring one back (Raft mode 1).

use crate::time::{Micros, NEVER};
use fairlock_protocol::Token;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Endings(BTreeMap<Token, Micros>);

impl Endings {
    pub(super) fn record(&mut self, now: Micros, token: Token) {
        self.0.entry(token).or_insert(now);
    }

    /// Returns when a reply first showed that the grant had ended, or `NEVER`.
    pub(super) fn time(&self, token: Token) -> Micros {
        self.0.get(&token).copied().unwrap_or(NEVER)
    }
}
