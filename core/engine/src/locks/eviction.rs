//! Evicts grants, on request or after their user's `max_hold`. See "Eviction" in
//! `docs/semantics.md`.
//!
//! An evicted grant is *outranked*, like the loser of a conflict, and the table does not record
//! which of the two happened. Only the [`EndCause`] that is reported at the time does.

use super::{ConnectionId, EndCause, Engine, GrantId};
use crate::record::Owner;
use crate::time::Time;
use fairlock_protocol::{KeyRef, Millis, Token};

impl Engine {
    /// Makes a token stale, but leaves its grant in the table. Returns how long the grant can still
    /// hold the key, or `None` if it does not hold it. Repeating an eviction changes nothing.
    pub fn evict(
        &mut self,
        now: Time,
        connection: ConnectionId,
        key: KeyRef<'_>,
        token: Token,
    ) -> Option<Millis> {
        let by = self.connections.owner(connection)?.clone();
        let grant = self.active_grant(key, token)?;
        if self.table.is_valid(grant.slot) {
            self.evict_grant(now, grant, EndCause::Evicted { by });
        }

        let lease_end = self.table.deadline(grant.slot);
        let min_hold_end = self.table.min_hold_end(grant.slot);
        Some(lease_end.max(min_hold_end).since(now))
    }

    /// Evicts a grant if a renewal for `lease` would extend it although it has reached the limit
    /// that `max_hold` returns for its owner. Call it before [`Self::renew`].
    pub fn enforce_max_hold(
        &mut self,
        now: Time,
        key: KeyRef<'_>,
        token: Token,
        lease: Millis,
        max_hold: impl FnOnce(&Owner) -> Option<Millis>,
    ) {
        let Some(grant) = self.valid_grant(key, token) else {
            return;
        };

        // A client verifies its locks after every reconnect, with a renewal that may extend nothing.
        let extends = now.after(lease) > self.table.deadline(grant.slot);
        if !extends || self.table.request(grant.slot).campaign {
            return;
        }

        if let Some(limit) = max_hold(self.table.owner(grant.slot))
            && now >= self.table.since(grant.slot).after(limit)
        {
            self.evict_grant(now, grant, EndCause::MaxHold);
        }
    }

    fn evict_grant(&mut self, now: Time, grant: GrantId, cause: EndCause) {
        let user = self.table.owner(grant.slot).user;
        self.counters.evicted += 1;
        self.user_counters.of_mut(user).evicted += 1;
        self.outrank(now, grant, cause);
    }
}
