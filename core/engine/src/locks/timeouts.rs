//! Expiry of leases, waits and grace periods, and the work that earlier steps postponed.
//!
//! A step has a *budget*, in which one unit is roughly the work for one request. The phases of
//! `handle_timeout` spend it in turn. Postponed work leaves part of it to the timers of requests.
//! If those use it up, the later phases get a small extra budget.
//!
//! Each request has at most one timer in the wheel, set to its deadline or to an earlier limit,
//! such as a revocation or the end of a grace period. When the timer fires, `expire` works out the
//! cause. `release_after_disconnect` has separate timers.

use super::collections::RequestSlot;
use super::table::RequestState;
use super::transitions::EndedBy;
use super::{EndCause, Engine, GrantId, WaitFailure, WaitOutcome};
use crate::record::{EndReason, Record, RequestId};
use crate::time::Time;

/// How many due timers move to the timing wheel's backlog for each unit of budget. Moving a timer
/// is much cheaper than expiring it, because it creates no record and no reply.
const BACKLOG_FILL_RATIO: usize = 64;

/// If the timers of requests use up their budget, disconnect timers and deduplication entries get
/// an extra budget, which is the spent one divided by this number.
const OTHER_TIMERS_DIVISOR: usize = 4;

impl Engine {
    /// Returns when to call [`Self::handle_timeout`]. Postponed work is due immediately.
    pub fn poll_timeout(&self) -> Option<Time> {
        if !self.is_running() {
            return None;
        }
        if self.has_postponed_work() {
            return Some(Time::IMMEDIATELY);
        }

        let dedup = self.next_dedup_expiry().map(|(deadline, _)| deadline);
        let disconnect = self.disconnect_timers.next_deadline();
        let pause = self.table.grant_pause_end();
        let deadlines = [self.timers.next_deadline(), disconnect, dedup, pause];
        deadlines.into_iter().flatten().min()
    }

    /// Ends the leases, waits and grace periods that have elapsed, doing about `budget` units of
    /// work. Returns whether more is due. Call it before executing the requests read at `now`.
    pub fn handle_timeout(&mut self, now: Time, mut budget: usize) -> bool {
        if !self.is_running() {
            return false;
        }

        if self.table.grant_pause_end().is_some_and(|end| end <= now) {
            self.resume_grants(now);
        }
        self.resume_postponed_work(now, &mut budget);

        let request_budget = budget;
        self.expire_requests(now, &mut budget);
        if budget == 0 {
            self.fill_backlog(now, request_budget.saturating_mul(BACKLOG_FILL_RATIO));
            // The later phases get a new budget, so that a flood of expiries cannot starve them.
            budget = request_budget / OTHER_TIMERS_DIVISOR;
        }

        self.expire_disconnected_holders(now, &mut budget);
        self.expire_dedup_entries(now, &mut budget);

        self.poll_timeout().is_some_and(|deadline| deadline <= now)
    }

    fn has_postponed_work(&self) -> bool {
        self.connections.has_closing()
            || !self.stalled.is_empty()
            || !self.conflicts.is_empty()
            || !self.inherited.slots.is_empty()
    }

    /// Continues the work that was too large for an earlier step.
    fn resume_postponed_work(&mut self, now: Time, budget: &mut usize) {
        // Each task may use half of the remaining budget, rounded up, so that it cannot hold up
        // expiry.
        *budget -= self.unbind_closing(now, budget.div_ceil(2));
        *budget -= self.adopt_inherited(now, budget.div_ceil(2));

        // Adopting a holder schedules a conflict scan of its key. The scans wait until all holders
        // are adopted, or a key with many holders would be scanned again and again.
        if self.inherited.slots.is_empty() {
            *budget -= self.resolve_conflicts(now, budget.div_ceil(2));
        }

        // Serve one queue per call. `serve_queue` bounds its own work, so it takes no budget.
        if let Some(key) = self.stalled.pop()
            && let Some(lock) = self.table.find_lock(key.as_ref())
        {
            self.serve_queue(now, lock);
        }
    }

    /// Handles the timers of holders and waiters that are due.
    fn expire_requests(&mut self, now: Time, budget: &mut usize) {
        while let Some(slot) = self.timers.pop(now, budget) {
            self.expire(now, slot);
        }
    }

    /// Moves up to `limit` due timers to the wheel's backlog, where users take turns. In order of
    /// deadline, one user's timers could hold up everyone else's.
    fn fill_backlog(&mut self, now: Time, limit: usize) {
        // Requests without a user form group 0.
        let user_of = |slot| self.table.owner(slot).user.map_or(0, |user| user.0.get());
        self.timers.fill_backlog(now, limit, user_of);
    }

    /// Ends the grants whose `release_after_disconnect` has elapsed.
    fn expire_disconnected_holders(&mut self, now: Time, budget: &mut usize) {
        while *budget > 0
            && let Some(slot) = self.disconnect_timers.pop(now)
        {
            // A waiter is left to its grace period. It gets no grant unless its client retries.
            if let Some(grant) = self.table.grant_at(slot) {
                self.counters.released_after_disconnect += 1;
                self.expire_grant(now, grant, EndCause::Disconnected);
            }
            *budget -= 1;
        }
    }

    fn expire_dedup_entries(&mut self, now: Time, budget: &mut usize) {
        while *budget > 0
            && let Some((deadline, request)) = self.next_dedup_expiry()
            && deadline <= now
        {
            self.commit(now, Record::DedupRemoved { request });
            *budget -= 1;
        }
    }

    /// Ends a request whose timer has fired.
    fn expire(&mut self, now: Time, slot: RequestSlot) {
        let request = self.table.request(slot);
        // This is checked only for grants. A waiter's timer can fire before the deadline in the
        // table, at the end of its grace period or of the wait of a retry.
        debug_assert!(
            request.token().is_none()
                || self.table.deadline(slot).min(self.revocation_time(slot)) <= now,
            "a timer would end a grant early"
        );

        match request.state() {
            // The `min_hold` of a retained grant is over, or the grant is revoked. Its end was
            // counted and reported when it was retained.
            RequestState::Holding(_) if request.retained.is_some() => {}
            RequestState::Holding(_) if self.revocation_time(slot) < self.table.deadline(slot) => {
                self.counters.undelivered += 1;
                self.report_end(slot, EndCause::Undelivered);
            }
            // `stop_withholding` sets the timer again. A revocation must still end the grant.
            RequestState::Holding(_)
                if self.is_withheld(slot) && !self.revocations.contains_key(&slot) =>
            {
                return;
            }
            RequestState::Holding(token) => {
                // `expire_grant` removes the grant itself, unless `min_hold` retains it.
                self.expire_grant(now, GrantId { token, slot }, EndCause::Expired);
                return;
            }
            RequestState::Waiting(_) => {
                let failure = match self.connections.of_waiter(slot) {
                    Some(_) => WaitFailure::TimedOut,
                    None => WaitFailure::Disconnected,
                };
                self.record_failed_wait(now, slot, failure);
                self.complete(slot, WaitOutcome::TimedOut);
            }
        }

        self.finish(now, slot, EndedBy::Node);
    }

    /// Ends a grant as expired, and counts and reports it. This leaves no tombstone, because the
    /// client may still be renewing the grant on another node.
    fn expire_grant(&mut self, now: Time, grant: GrantId, cause: EndCause) {
        // An evicted grant was counted when it was evicted.
        if !self.table.is_evicted(grant.slot) {
            let user = self.table.owner(grant.slot).user;
            self.counters.expired += 1;
            self.user_counters.of_mut(user).expired += 1;
        }
        self.report_end(grant.slot, cause);

        // The client never received this grant, so `min_hold` does not apply (Minimum hold time 4).
        if self.revocations.contains_key(&grant.slot) {
            self.finish(now, grant.slot, EndedBy::Node);
        } else {
            self.end_grant(now, grant, EndReason::Expired);
        }
    }

    fn next_dedup_expiry(&self) -> Option<(Time, RequestId)> {
        let entry = self.table.oldest_dedup_entry()?;
        let deadline = entry.inserted.after(self.config.dedup_retention);
        Some((deadline, entry.request))
    }

    /// Returns when an undelivered grant will be revoked, or `Time::NEVER` for any other request.
    pub(super) fn revocation_time(&self, slot: RequestSlot) -> Time {
        self.revocations.get(&slot).copied().unwrap_or(Time::NEVER)
    }

    /// Sets a request's timer to its deadline, or to `limit` if that is earlier.
    pub(super) fn set_timer(&mut self, now: Time, slot: RequestSlot, limit: Time) {
        let deadline = self.table.deadline(slot);
        self.timers.set(now, slot, deadline.min(limit));
    }
}
