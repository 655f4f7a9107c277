//! The entries of the lock table.

use super::holders::HolderSet;
use crate::locks::collections::{Linked, Links, List, Slot};
use crate::record::{EndReason, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, Millis, Mode, Permits, Tag, Token};
use serde::{Deserialize, Serialize};

// Each held key uses one `KeyRequests`, one `LockRequest`, an index entry and a timer.
const _: () = assert!(size_of::<Option<KeyRequests>>() <= 56);
const _: () = assert!(size_of::<Option<LockRequest>>() <= 72);

/// A key with at least one holder or waiter.
pub(crate) struct KeyRequests {
    pub(crate) key: Key,
    /// Stored, so that a change to an existing lock does not hash the key again.
    pub(super) hash: u64,
    pub(crate) holders: HolderSet,
    pub(crate) queue: List,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum RequestState {
    Waiting(WaiterId),
    Holding(Token),
}

/// A [`Mode`] in 8 bytes instead of 12. A lock has no limit, and a weight only if it is shared.
#[derive(Clone, Copy, Default)]
struct PackedMode {
    weight: u32,
    limit: u32,
}

impl From<Mode> for PackedMode {
    fn from(mode: Mode) -> Self {
        let (weight, limit) = match mode {
            Mode::Permit(permits) => (permits.weight(), permits.limit()),
            _ => (u32::from(mode == Mode::Shared), 0),
        };
        Self { weight, limit }
    }
}

/// An acquire that is waiting or holding. Its state and tag are flattened to avoid padding.
#[derive(Default)]
pub(crate) struct LockRequest {
    pub(crate) lock: Slot,
    pub(super) owner: Slot,
    mode: PackedMode,
    pub(crate) lease: Millis,
    /// Read it with `LockTable::since`, which converts it to local time.
    pub(super) logged_since: Time,
    /// Read it with `LockTable::deadline`, which also applies the last restart of all leases.
    pub(super) logged_deadline: Time,
    pub(crate) attempt: u32,
    /// Set if the grant has ended, and only its `min_hold` keeps the key held.
    pub(crate) retained: Option<EndReason>,
    pub(crate) campaign: bool,
    number: u64,
    tagged: bool,
    token_or_waiter: u64,
    holding: bool,
    links: Links,
}

impl LockRequest {
    pub(super) fn new(
        state: RequestState,
        mode: Mode,
        tag: Option<Tag>,
        lease: Millis,
        since: Time,
        deadline: Time,
    ) -> Self {
        let Tag { number, attempt } = tag.unwrap_or(Tag::first(0));
        let tagged = tag.is_some();
        let mut request = Self {
            mode: mode.into(),
            lease,
            logged_since: since,
            logged_deadline: deadline,
            attempt,
            number,
            tagged,
            ..Self::default()
        };
        request.set_state(state);
        request
    }

    pub(crate) fn mode(&self) -> Mode {
        match Permits::new(self.mode.weight, self.mode.limit) {
            Some(permits) => Mode::Permit(permits),
            None if self.mode.weight == 0 => Mode::Exclusive,
            None => Mode::Shared,
        }
    }

    /// Returns whether the request is a valid, exclusive grant that a campaign made.
    pub(crate) fn is_leader(&self) -> bool {
        self.campaign && self.holding && self.retained.is_none() && self.mode() == Mode::Exclusive
    }

    pub(crate) fn tag(&self) -> Option<Tag> {
        self.tagged.then_some(Tag {
            number: self.number,
            attempt: self.attempt,
        })
    }

    pub(crate) fn token(&self) -> Option<Token> {
        Token::new(self.token_or_waiter).filter(|_| self.holding)
    }

    pub(crate) fn waiter_id(&self) -> Option<WaiterId> {
        (!self.holding).then_some(WaiterId(self.token_or_waiter))
    }

    pub(crate) fn state(&self) -> RequestState {
        match self.token() {
            Some(token) => RequestState::Holding(token),
            None => RequestState::Waiting(WaiterId(self.token_or_waiter)),
        }
    }

    pub(super) fn retain(&mut self, reason: EndReason, until: Time) {
        self.retained = Some(reason);
        self.logged_deadline = until;
        // Without its tag, a released grant cannot be found by a late retry or cancellation, which
        // would cut its `min_hold` short (Minimum hold time 4).
        self.tagged &= reason != EndReason::Released;
    }

    pub(super) fn set_state(&mut self, state: RequestState) {
        (self.holding, self.token_or_waiter) = match state {
            RequestState::Waiting(id) => (false, id.0),
            RequestState::Holding(token) => (true, token.get()),
        };
    }
}

impl Linked for LockRequest {
    fn links(&self) -> Links {
        self.links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.links
    }
}
