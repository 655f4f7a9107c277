//! Read-only queries of the lock table: its totals, and the holders and waiters of a key.
//!
//! A retained grant, which has ended but stays until its `min_hold` is over, counts as holding its
//! key.

use super::{
    Blockers, GrantId, LockRequest, LockRow, LockTable, QueueCursor, RequestState, WaiterRow,
};
use crate::locks::collections::LockSlot;
use crate::locks::tokens::term_of;
#[cfg(any(test, feature = "test-util"))]
use crate::record::Grant;
use crate::record::{EndReason, Owner, WaiterId};
use crate::time::Time;
use fairlock_protocol::{ClusterId, GrantState, KeyRef, LeaderRef, Millis, Mode, Token, Value};

impl LockTable {
    /// Returns the last term that was started, or 0.
    pub fn term(&self) -> u32 {
        self.metadata.term
    }

    /// Returns the highest term that was started or that occurred in a merged token.
    pub fn highest_term(&self) -> u32 {
        self.term().max(self.highest_token().map_or(0, term_of))
    }

    /// Returns the highest token that ever held a key.
    pub fn highest_token(&self) -> Option<Token> {
        self.metadata.highest_token
    }

    /// Returns the ID of the priority cluster that this table belongs to.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns when the pause of grants is due to end, if there is one (Durability 9).
    pub fn grant_pause_end(&self) -> Option<Time> {
        self.grant_pause_end.map(|end| self.to_local(end))
    }

    /// Returns the rest of the pause of grants, unless there is none or it is due to end.
    pub fn grant_pause_remaining(&self, now: Time) -> Option<Millis> {
        let end = self.grant_pause_end()?;
        (now < end).then(|| end.since(now))
    }

    /// Returns the number of held keys.
    pub fn held(&self) -> usize {
        self.held
    }

    /// Returns the number of waiters.
    pub fn waiting(&self) -> usize {
        self.queues.waiters()
    }

    /// Returns whether a grant still holds its key.
    pub fn holds(&self, grant: GrantId) -> bool {
        self.requests.get(grant.slot).and_then(LockRequest::token) == Some(grant.token)
    }

    /// Returns a handle to the grant, if `token` holds `key`.
    pub fn grant_id(&self, key: KeyRef<'_>, token: Token) -> Option<GrantId> {
        let slot = self.find_by_state(self.find_lock(key)?, RequestState::Holding(token))?;
        Some(GrantId { token, slot })
    }

    /// Returns the owner of the grant, if `token` holds `key`.
    pub fn grant_owner(&self, key: KeyRef<'_>, token: Token) -> Option<&Owner> {
        Some(self.owner(self.grant_id(key, token)?.slot))
    }

    /// Returns the owner of a grant that still holds its key.
    pub(crate) fn owner_of(&self, grant: GrantId) -> Option<&Owner> {
        self.holds(grant).then(|| &**self.owner(grant.slot))
    }

    /// Returns a copy of the grant, if `token` holds `key`.
    #[cfg(any(test, feature = "test-util"))]
    pub fn grant(&self, now: Time, key: KeyRef<'_>, token: Token) -> Option<Grant> {
        Some(self.to_grant(now, self.grant_id(key, token)?))
    }

    /// Returns a copy of every grant.
    #[cfg(any(test, feature = "test-util"))]
    pub fn grants(&self, now: Time) -> impl Iterator<Item = Grant> {
        self.requests
            .iter()
            .filter_map(|(slot, _)| self.grant_at(slot))
            .map(move |grant| self.to_grant(now, grant))
    }

    /// Describes the oldest holder, which is the likeliest to be stuck, or returns `None` if the
    /// key is free. If the oldest holder is outranked, describes the newest instead, which has
    /// normally won the conflict.
    pub fn inspect(&self, now: Time, key: KeyRef<'_>) -> Option<LockRow<'_>> {
        let mut grants = self.grants_of(self.find_lock(key)?, None);
        let mut grant = grants.next()?;
        if self.is_outranked(grant.slot) {
            grant = grants.next_back().unwrap_or(grant);
        }
        Some(self.row(now, grant))
    }

    /// Returns the grants that now block the waiters of a lock, for [`Self::is_still_blocked`].
    pub(in crate::locks) fn blockers(&self, lock: LockSlot) -> Blockers {
        let is_semaphore = self.latest_mode(lock).limit().is_some();
        let oldest = if is_semaphore {
            None
        } else {
            self.grants_of(lock, None).next()
        };
        let newest = self.grants_of(lock, None).next_back();
        Blockers { oldest, newest }
    }

    /// Returns whether a key still has the oldest or the newest grant that it had in `earlier`.
    pub(in crate::locks) fn is_still_blocked(&self, earlier: Blockers) -> bool {
        // `Blockers` does not name its lock, so find the lock through a grant that still holds it.
        let mut grants = [earlier.oldest, earlier.newest].into_iter().flatten();
        let Some(held) = grants.find(|&grant| self.holds(grant)) else {
            return false;
        };

        let lock = self.requests[held.slot].lock;
        self.blockers(lock).overlaps(earlier)
    }

    /// Lists the holders of a key in token order, from the start or after a token.
    pub fn holders<'a>(
        &'a self,
        now: Time,
        key: KeyRef<'_>,
        after: Option<Token>,
    ) -> impl Iterator<Item = LockRow<'a>> + use<'a> {
        let grants = self.find_lock(key).map(|lock| self.grants_of(lock, after));
        grants
            .into_iter()
            .flatten()
            .map(move |grant| self.row(now, grant))
    }

    /// Returns the number of holders of a key.
    pub fn holder_count(&self, key: KeyRef<'_>) -> u64 {
        self.find_lock(key)
            .map_or(0, |lock| self.holder_set(lock).len().into())
    }

    /// Returns the leader of a key (Observers 1). That is its newest valid exclusive holder, if a
    /// campaign made that grant.
    pub fn leader(&self, key: KeyRef<'_>) -> Option<LeaderRef<'_>> {
        // A merge can leave an ended grant with a higher token than a valid one, so search from the
        // highest token down. The search is short: it stops at the first holder that is not
        // exclusive, and a merge adds only a few exclusive holders.
        let grants = self.grants_of(self.find_lock(key)?, None).rev();
        let GrantId { token, slot } = grants
            .take_while(|grant| self.mode(grant.slot) == Mode::Exclusive)
            .find(|grant| self.is_valid(grant.slot))?;

        self.is_leader(slot).then(|| LeaderRef {
            token,
            name: self.owner(slot).name(),
            value: self.values.get(&slot).map(Value::as_ref),
        })
    }

    /// Returns the number of waiters for a key.
    pub fn queue_length(&self, key: KeyRef<'_>) -> u64 {
        self.find_lock(key)
            .map_or(0, |lock| self.queue(lock).len() as u64)
    }

    /// Lists the waiters for a key in queue order, from the start or after a cursor.
    pub fn waiters<'a>(
        &'a self,
        now: Time,
        key: KeyRef<'_>,
        after: Option<QueueCursor>,
    ) -> impl Iterator<Item = WaiterRow<'a>> + use<'a> {
        let first_id = after.map_or(0, |cursor| cursor.waiter.0.saturating_add(1));
        let first_position = after.map_or(1, |cursor| cursor.position + 1);
        self.find_lock(key)
            .into_iter()
            .flat_map(move |lock| self.waiters_from(lock, WaiterId(first_id)))
            .zip(first_position..)
            .map(move |((slot, waiter), position)| WaiterRow {
                position,
                waited: now.since(self.since(slot)),
                owner: self.owner(slot),
                mode: self.mode(slot),
                cursor: QueueCursor { waiter, position },
            })
    }

    /// Describes a grant and its key, unless the grant no longer holds the key.
    pub fn held_row(&self, now: Time, grant: GrantId) -> Option<LockRow<'_>> {
        self.holds(grant).then(|| self.row(now, grant))
    }

    /// Describes a grant and its key. The grant must still hold the key.
    pub(in crate::locks) fn row(&self, now: Time, GrantId { token, slot }: GrantId) -> LockRow<'_> {
        let request = &self.requests[slot];
        LockRow {
            key: self.key(slot).as_ref(),
            token,
            remaining: self.deadline(slot).since(now),
            held_for: now.since(self.since(slot)),
            state: match request.retained {
                None if self.is_outranked(slot) => GrantState::Outranked,
                None => GrantState::Held,
                Some(EndReason::Released) => GrantState::Released,
                Some(EndReason::Expired) => GrantState::Expired,
            },
            evicted: self.is_evicted(slot),
            free_in: (!self.is_valid(slot)).then(|| self.latest_end(slot).since(now)),
            waiters: self.queue(request.lock).len() as u64,
            owner: self.owner(slot),
            mode: self.mode(slot),
            holders: self.holder_set(request.lock).len().into(),
            held_weight: self
                .holder_set(request.lock)
                .weight(self.holder_attributes()),
            value: self.values.get(&slot).map(Value::as_ref),
        }
    }
}
