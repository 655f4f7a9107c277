//! The entries of the lock table.

use super::holders::OnlyHolder;
use crate::locks::collections::{Hash32, LockSlot, OwnerSlot};
use crate::locks::usage::Usage;
use crate::record::{EndReason, WaiterId};
use crate::time::Time;
use fairlock_protocol::{Key, Millis, Tag, Token};
use serde::{Deserialize, Serialize};

// Each held key uses one `Lock` and one `LockRequest`, besides an index entry and a timer.
// These assertions keep the memory per key from growing unnoticed.
const _: () = assert!(size_of::<Option<Lock>>() <= 32);
const _: () = assert!(size_of::<Option<LockRequest>>() <= 56);

/// A key with at least one holder or waiter.
pub(crate) struct Lock {
    pub(crate) key: Key,
    /// Stored, so that a change to an existing lock does not hash the key again.
    pub(super) hash: Hash32,
    pub(super) only_holder: OnlyHolder,
}

/// Identifies a request within its key. The order puts the waiters before the holders.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum RequestState {
    Waiting(WaiterId),
    Holding(Token),
}

impl RequestState {
    /// Returns the usage of a request in this state that is charged `bytes`.
    pub(super) fn usage(self, bytes: u64) -> Usage {
        let is_holding = matches!(self, Self::Holding(_));
        Usage {
            bytes,
            holders: u64::from(is_holding),
            waiters: u64::from(!is_holding),
        }
    }
}

/// An acquire that is waiting or holding. Its state and tag are flattened to avoid padding.
#[derive(Default)]
pub(crate) struct LockRequest {
    pub(crate) lock: LockSlot,
    pub(super) owner: OwnerSlot,
    pub(crate) lease: Millis,
    /// The start of the wait, or the time of the grant. Read it with `LockTable::since`, which
    /// converts it to local time.
    pub(super) logged_since: Time,
    /// The end of the wait, the lease or the retention. Read it with `LockTable::deadline`, which
    /// applies the last restart of all leases and converts it to local time.
    pub(super) logged_deadline: Time,
    pub(crate) attempt: u32,
    /// Set if the grant has ended, and only its `min_hold` keeps the key held.
    pub(crate) retained: Option<EndReason>,
    pub(crate) campaign: bool,

    /// The number of the tag, if `tagged` is set.
    tag_number: u64,
    tagged: bool,
    /// The token if `holding` is set, and otherwise the waiter ID.
    token_or_waiter: u64,
    holding: bool,
}

impl LockRequest {
    pub(super) fn new(
        state: RequestState,
        tag: Option<Tag>,
        lease: Millis,
        since: Time,
        deadline: Time,
    ) -> Self {
        let Tag { number, attempt } = tag.unwrap_or(Tag::first(0));
        let mut request = Self {
            lease,
            logged_since: since,
            logged_deadline: deadline,
            attempt,
            tag_number: number,
            tagged: tag.is_some(),
            ..Self::default()
        };
        request.set_state(state);
        request
    }

    pub(crate) fn tag(&self) -> Option<Tag> {
        self.tagged.then_some(Tag {
            number: self.tag_number,
            attempt: self.attempt,
        })
    }

    pub(crate) fn token(&self) -> Option<Token> {
        if self.holding {
            Token::new(self.token_or_waiter)
        } else {
            None
        }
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

    /// Marks a grant as ended, although it holds its key until `until`.
    pub(super) fn retain(&mut self, reason: EndReason, until: Time) {
        self.retained = Some(reason);
        self.logged_deadline = until;

        // A late retry or cancellation would cut the `min_hold` of a released grant short (Minimum
        // hold time 4). Both find a grant by its tag, so the tag is removed.
        if reason == EndReason::Released {
            self.tagged = false;
        }
    }

    pub(super) fn set_state(&mut self, state: RequestState) {
        self.holding = matches!(state, RequestState::Holding(_));
        self.token_or_waiter = match state {
            RequestState::Waiting(id) => id.0,
            RequestState::Holding(token) => token.get(),
        };
    }
}
