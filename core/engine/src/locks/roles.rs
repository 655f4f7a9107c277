//! Promotion, demotion, pausing and terms.

use super::collections::{RequestSlot, Slot};
use super::table::SeededHasher;
use super::tokens::TokenAllocator;
use super::{Engine, Term, TermError, WaitOutcome};
use crate::record::Record;
use crate::time::Time;
use fairlock_protocol::{ClusterId, Millis};
use std::mem::take;
use std::ops::Range;

/// How a promotion treats the existing leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Leases {
    /// Every lease starts again, because renewals may have been lost (Clustering 8, Durability 3).
    Restart,
    /// Deadlines are kept, as in a handoff (Clustering 9) or a Raft failover (Raft mode 4).
    Exact,
}

/// The part of the table that a promoted engine has not set timers for yet.
///
/// An inactive engine has no timers, and a table can be too large to visit in one step. So a
/// promotion only notes the range of slots, and [`Engine::adopt_inherited`] works through it. The
/// end of a pause of grants starts the same visit, to serve the queues.
#[derive(Default)]
pub(super) struct Inherited {
    /// The numbers of the request slots that have yet to be visited.
    pub(super) slots: Range<u32>,
    /// Until when the waiters in those slots can be retried.
    grace_end: Time,
}

impl Engine {
    /// Returns whether the engine executes requests. An inactive engine creates no records.
    pub fn is_active(&self) -> bool {
        self.tokens.has_term()
    }

    /// Returns whether the engine is active and not paused.
    pub(super) fn is_running(&self) -> bool {
        self.is_active() && !self.paused
    }

    /// Returns how often the engine has been promoted, which identifies a period of activity.
    pub(crate) fn promotions(&self) -> u32 {
        self.promotions
    }

    /// Makes the engine active. Waiters keep their positions if they retry within `grace`
    /// (Clustering 10). In a large table, [`Self::handle_timeout`] sets most of the timers.
    ///
    /// # Errors
    /// The term cannot follow [`Self::highest_term`]. Nothing changes in that case.
    pub fn promote(
        &mut self,
        now: Time,
        term: Term,
        leases: Leases,
        grace: Millis,
    ) -> Result<(), TermError> {
        self.tokens.start(term, self.highest_term())?;
        self.promotions = self.promotions.wrapping_add(1);
        self.paused = false;
        // Records that were applied while the engine was inactive did not mark their keys as
        // changed, so check the leader of every observed key.
        self.observers.mark_all_changed();

        if self.table.needs_seed() {
            self.commit(now, Record::Seeded { seed: self.seed });
        }
        self.commit(now, Record::TermStarted { term: term.number });
        if leases == Leases::Restart {
            self.commit(now, Record::LeasesRestarted { age: Millis(0) });
        }

        self.inherited = Inherited {
            slots: 0..self.table.requests().end(),
            grace_end: now.after(grace),
        };
        self.adopt_inherited(now, self.config.cleanup_batch_size as usize);

        Ok(())
    }

    /// Makes every acquire queue until `end`, also on this node's successors (Durability 9). Does
    /// not shorten a pause that the table already has.
    pub fn pause_grants(&mut self, now: Time, end: Time) {
        if !self.is_active() {
            return;
        }

        if end > now && Some(end) > self.table.grant_pause_end() {
            let remaining = end.since(now);
            self.commit(now, Record::GrantsPaused { remaining });
        }
        if let Some(remaining) = self.table.grant_pause_remaining(now) {
            let remaining_ms = remaining.0;
            tracing::warn!(
                remaining_ms,
                "a restart may have lost grants, pausing grants"
            );
        }
    }

    /// Ends the pause of grants at `end`, unless it ends sooner anyway.
    pub(crate) fn shorten_pause(&mut self, now: Time, end: Time) {
        // The timeout then resumes the grants, as at the end of any pause.
        let remaining = end.since(now).max(Millis(1));
        if self.is_running() && Some(remaining) < self.table.grant_pause_remaining(now) {
            self.commit(now, Record::GrantsPaused { remaining });
        }
    }

    /// Ends the pause of grants, and visits all slots again to serve the queues.
    pub(super) fn resume_grants(&mut self, now: Time) {
        tracing::info!("grants resumed");
        let remaining = Millis(0);
        self.commit(now, Record::GrantsPaused { remaining });
        self.inherited.slots = 0..self.table.requests().end();
    }

    /// Visits up to `limit` inherited slots, and returns their number. A grant gets its timer and a
    /// check for conflicts. A connected waiter has its queue served. Any other waiter gets its
    /// grace period, or is removed at once if it cannot be retried.
    pub(super) fn adopt_inherited(&mut self, now: Time, limit: usize) -> usize {
        for count in 0..limit {
            let Some(slot) = self.inherited.slots.next().map(RequestSlot::new) else {
                return count;
            };
            let Some(request) = self.table.requests().get(slot) else {
                continue;
            };

            let is_grant = request.token().is_some();
            if is_grant {
                // The previous active node may have failed during a merge, before it had resolved
                // the conflicts. Its queue of keys to check was not replicated, so rebuild it.
                self.check_for_conflict(slot);
            } else if self.connections.is_bound(slot) {
                // The waiter may have queued during a pause of grants.
                self.serve_queue_later(request.lock);
            }

            // Since the promotion, a client may have renewed or retried this request, or a new
            // request may have taken the slot. It then has a timer or a connection, and needs
            // nothing more.
            if self.timers.is_set(slot) || self.connections.is_bound(slot) {
                continue;
            }
            if is_grant {
                // `NEVER` adds no limit, so the timer fires at the grant's own deadline.
                self.set_timer(now, slot, Time::NEVER);
            } else {
                self.await_retry(now, slot, self.inherited.grace_end);
            }
        }
        limit
    }

    /// Returns the cluster ID that an empty table gets when this engine is promoted.
    pub(crate) fn initial_cluster_id(&self) -> ClusterId {
        SeededHasher(self.seed).cluster_id()
    }

    /// Makes the engine inactive, and redirects its waiters, including those whose grants
    /// [`Self::poll_completion`] has yet to return. The table is unchanged, so the node can
    /// continue as a standby.
    ///
    /// If there are many waiters, most of them are left to [`Self::redirect_waiters`].
    pub fn demote(&mut self) {
        if !self.is_active() {
            return;
        }

        for completion in &mut self.completions {
            if let WaitOutcome::Granted(_) = completion.outcome {
                completion.outcome = WaitOutcome::Redirected;
            }
        }
        self.redirects.push(self.connections.take_waiters());
        self.redirect_waiters();

        self.tokens = TokenAllocator::default();
        self.inherited = Inherited::default();
        self.paused = false;

        // These can be as large as the table, so the caller drops them outside of the step.
        let local_state = (
            take(&mut self.timers),
            take(&mut self.revocations),
            take(&mut self.disconnect_timers),
            take(&mut self.withheld),
            take(&mut self.stalled),
            take(&mut self.conflicts),
            take(&mut self.contention),
        );
        self.discard(local_state);
    }

    /// Returns whether waiters from before a demotion have yet to be redirected.
    pub fn has_redirects(&self) -> bool {
        !self.redirects.is_empty()
    }

    /// Redirects a batch of the waiters from before a demotion. Their replies are returned by
    /// [`Self::poll_completion`].
    pub fn redirect_waiters(&mut self) {
        for _ in 0..self.config.cleanup_batch_size {
            match self.redirects.pop(&self.table, &mut self.garbage) {
                Some(completion) => self.completions.push_back(completion),
                None => return,
            }
        }
    }

    /// Postpones timeouts and the cleanup of closed connections. While paused, only requests,
    /// rejections, restarted leases, merges and new terms create records.
    pub fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Returns the last term that was started in the log, or 0.
    pub fn term(&self) -> u32 {
        self.table.term()
    }

    /// Returns the term that any new term must exceed.
    pub fn highest_term(&self) -> u32 {
        self.table.highest_term()
    }

    /// Starts a higher term (Fencing tokens 3 and 6). Does nothing on an inactive engine.
    ///
    /// # Errors
    /// The term cannot follow [`Self::highest_term`].
    pub fn advance_term(&mut self, now: Time, term: Term) -> Result<(), TermError> {
        if self.is_active() {
            self.tokens.start(term, self.highest_term())?;
            self.commit(now, Record::TermStarted { term: term.number });
        }
        Ok(())
    }

    /// Returns whether half of the term's tokens are used. The remaining tokens give the caller
    /// time to persist a term for [`Self::advance_term`].
    pub fn needs_next_term(&self) -> bool {
        self.tokens.needs_next_term()
    }
}
