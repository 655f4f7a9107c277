//! Evicts grants, on request or after their user's `max_hold`. See "Eviction" in
//! `docs/semantics.md`.
//!
//! An evicted grant is *outranked*, like the loser of a conflict, and the log does not record which
//! of the two happened. The table infers it from whether the key has had incompatible holders.

use super::{ConnectionId, EndCause, Engine, GrantId};
use crate::record::Owner;
use crate::time::Time;
use fairlock_protocol::{KeyRef, Millis, Token};

/// How much a renewal may extend a grant after `max_hold`, and still pass for a verification.
const MAX_VERIFICATION_DELAY: Millis = Millis(1000);

/// The limits of a user that has a `max_hold`. No grant lasts longer than their sum.
pub(crate) struct HoldLimit {
    pub(crate) max_hold: Millis,
    pub(crate) max_lease: Millis,
}

/// A request to renew a grant.
#[derive(Clone, Copy)]
pub(crate) struct Renewal<'a> {
    pub(crate) key: KeyRef<'a>,
    pub(crate) token: Token,
    pub(crate) lease: Millis,
    /// When the node read the request, which it may have deferred since.
    pub(crate) received: Time,
}

impl Renewal<'_> {
    fn deadline(self) -> Time {
        self.received.after(self.lease)
    }
}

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

        Some(self.table.latest_end(grant.slot).since(now))
    }

    /// Evicts a grant if its user's renewal would extend it, although it has reached the limit that
    /// `limit_of` returns for its owner. Returns the lease to pass to [`Self::renew`].
    ///
    /// The renewal of a limited grant counts from its arrival, so that an election or another cause
    /// of deferral neither makes it late nor turns it into an extension. That is safe, because the
    /// client counts from an even earlier time (Leases 4).
    pub(crate) fn enforce_max_hold(
        &mut self,
        now: Time,
        connection: ConnectionId,
        renewal: Renewal<'_>,
        limit_of: impl FnOnce(&Owner) -> Option<HoldLimit>,
    ) -> Millis {
        let Some(grant) = self.valid_grant(renewal.key, renewal.token) else {
            return renewal.lease;
        };

        // Campaigns are exempt, and an operator may give a job more time.
        let owner = self.table.owner(grant.slot);
        let renewer = self.connections.owner(connection);
        let is_other_user = renewer.is_some_and(|renewer| renewer.user != owner.user);
        if is_other_user || self.table.request(grant.slot).campaign {
            return renewal.lease;
        }

        let Some(limit) = limit_of(owner) else {
            return renewal.lease;
        };
        if self.exceeds(limit, grant, renewal) {
            self.evict_grant(now, grant, EndCause::MaxHold);
        }
        renewal.deadline().since(now).max(Millis(1))
    }

    /// Returns whether `renewal` arrived after the grant's `max_hold`, and is no verification.
    fn exceeds(&self, limit: HoldLimit, grant: GrantId, renewal: Renewal<'_>) -> bool {
        let limit_reached_at = self.table.since(grant.slot).after(limit.max_hold);
        if renewal.received < limit_reached_at {
            return false;
        }

        // A client verifies its locks after a reconnect, with a renewal that may extend nothing.
        let deadline = self.table.deadline(grant.slot);
        if renewal.deadline() <= deadline {
            return false;
        }

        // The verification of a renewed lock requests its remaining time, so any delay in the
        // network extends it.
        let delay = MAX_VERIFICATION_DELAY.min(Millis(renewal.lease.0 / 8));
        let may_be_verification = renewal.deadline() <= deadline.after(delay);
        let keeps_bound = renewal.deadline() <= limit_reached_at.after(limit.max_lease);
        !(may_be_verification && keeps_bound)
    }

    fn evict_grant(&mut self, now: Time, grant: GrantId, cause: EndCause) {
        let user = self.table.owner(grant.slot).user;
        self.counters.evicted += 1;
        self.user_counters.of_mut(user).evicted += 1;
        self.outrank(now, grant, cause);
    }
}
