//! The grants that a call has tried to end without their handles: by a release or an attach of the
//! token, or by a forced release. Such a *target* can end at any moment, and its holder is owed
//! only a prompt report (Leases 6).

use super::agreement::AGREEMENT_TIME;
use crate::time::Micros;
use fairlock_protocol::{Key, Millis, Token};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Targets {
    /// When each grant was last targeted.
    times: BTreeMap<Token, Micros>,
    /// The key and lease of each grant that a forced release has found. They identify a call whose
    /// application has not seen the token.
    calls: BTreeSet<(Key, Millis)>,
    /// The targets whose release a node has read, or whose attach it has confirmed.
    delivered: BTreeSet<Token>,
}

impl Targets {
    pub(super) fn insert(&mut self, now: Micros, token: Token) {
        self.times.insert(token, now);
    }

    pub(super) fn contains(&self, token: Token) -> bool {
        self.times.contains_key(&token)
    }

    /// Returns whether the request or the notification may still be in flight.
    pub(super) fn is_recent(&self, now: Micros, token: Token) -> bool {
        self.times
            .get(&token)
            .is_some_and(|time| now < time + AGREEMENT_TIME)
    }

    /// Records that a release or an attach of `token` has reached a node, if `token` is a target.
    pub(super) fn mark_delivered(&mut self, token: Token) {
        if self.contains(token) {
            self.delivered.insert(token);
        }
    }

    /// Returns whether a call by token has done the work of the holder's release.
    pub(super) fn is_delivered(&self, token: Token) -> bool {
        self.delivered.contains(&token)
    }

    pub(super) fn insert_call(&mut self, key: Key, lease: Millis) {
        self.calls.insert((key, lease));
    }

    pub(super) fn contains_call(&self, key: &Key, lease: Millis) -> bool {
        self.calls.contains(&(key.clone(), lease))
    }
}
