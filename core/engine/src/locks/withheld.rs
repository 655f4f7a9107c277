//! The grants whose replies wait for an fsync or for standbys.
//!
//! The client of such a *withheld* grant cannot use or renew it. So the grant does not expire, and
//! its lease starts again when the reply leaves (Leases 1).

use super::collections::RequestSlot;
use super::wheel::tick_of;
use super::{Engine, GrantId};
use crate::time::Time;
use fairlock_protocol::Token;
use rustc_hash::FxHashMap;
use std::collections::hash_map::Entry;

/// A delay of up to the lease divided by this restarts no lease, because a restart costs as much as
/// a grant. The client's margin of an eighth of the lease covers that delay (Leases 5).
const NEGLIGIBLE_DELAY_DIVISOR: u64 = 1000;

/// The number of waiting replies for each token. A retry adds a second one.
#[derive(Default)]
pub(super) struct WithheldGrants(FxHashMap<Token, u32>);

impl WithheldGrants {
    fn remove_reply(&mut self, token: Token) {
        if let Entry::Occupied(mut replies) = self.0.entry(token) {
            *replies.get_mut() -= 1;
            if *replies.get() == 0 {
                replies.remove();
            }
        }
    }
}

impl Engine {
    /// Keeps a grant from expiring until [`Self::stop_withholding`], because its reply must wait.
    pub fn withhold(&mut self, grant: GrantId) {
        if self.is_active() {
            *self.withheld.0.entry(grant.token).or_default() += 1;
        }
    }

    /// Lets a grant expire again, because its reply has stopped waiting.
    pub fn stop_withholding(&mut self, now: Time, grant: GrantId) {
        self.withheld.remove_reply(grant.token);

        // A timer that has fired in the meantime was dropped.
        if self.is_active() && self.table.holds(grant) && !self.timers.is_set(grant.slot) {
            self.set_timer(now, grant.slot, self.revocation_time(grant.slot));
        }
    }

    pub(super) fn is_withheld(&self, slot: RequestSlot) -> bool {
        let token = self.table.request(slot).token();
        token.is_some_and(|token| self.withheld.0.contains_key(&token))
    }

    /// Restarts the lease of a grant whose reply was delayed, so that the delay does not count
    /// against the lease. Returns whether the grant is still valid.
    ///
    /// If it returns false, the caller must not send the grant. A stale grant that still holds its
    /// key is then revoked, unless it was released.
    ///
    /// This can create a record, also on a paused engine.
    pub fn restart_lease(&mut self, now: Time, grant: GrantId) -> bool {
        if !self.table.holds(grant) {
            return false;
        }

        // The grant ended while its reply waited. The client gets an error, so `min_hold` must not
        // keep the key for it. Revoking the grant frees the key (Minimum hold time 4).
        if !self.table.is_valid(grant.slot) {
            self.schedule_revocation(now, grant.slot, now);
            return false;
        }

        let lease = self.table.request(grant.slot).lease;
        let deadline = self.table.deadline(grant.slot);
        let restarted = now.after(lease);

        let delay_micros = restarted.0.saturating_sub(deadline.0);
        let is_negligible = delay_micros <= lease.0 * 1000 / NEGLIGIBLE_DELAY_DIVISOR;
        let moves_timer = tick_of(restarted) > tick_of(deadline);
        if moves_timer && !is_negligible && self.is_active() {
            self.renew_grant(now, grant, lease);
        }
        true
    }
}
