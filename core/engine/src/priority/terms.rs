//! The terms of the tokens that clients have seen (Fencing tokens 6 in `docs/semantics.md`).

use crate::log_rate_limited;
use crate::time::{Now, Time};
use fairlock_protocol::Millis;

/// How far a client's term may be ahead of the wall clock: one year.
const MAX_CLIENT_LEAD: u32 = 31_536_000;
/// Limits how often clients can make the active node wait for an fsync.
const INTERVAL: Millis = Millis(1000);

/// Validates and rate-limits the terms that clients report.
pub(super) struct ClientTerms {
    /// Replaces an implausible wall clock. Clients cannot move it.
    initial: u32,
    highest: u32,
    pending: bool,
    next_advance: Time,
}

impl ClientTerms {
    pub(super) fn new(initial: u32) -> Self {
        Self {
            initial,
            highest: 0,
            pending: false,
            next_advance: Time(0),
        }
    }

    pub(super) fn report(&mut self, now: Now, term: u32, current: u32) {
        if term <= current.max(self.highest) {
            return;
        }
        let base = if now.wall == 0 {
            self.initial
        } else {
            now.wall
        };
        if term > base.saturating_add(MAX_CLIENT_LEAD) {
            log_rate_limited!(
                now.time,
                warn,
                term,
                "ignored implausible term reported by a client"
            );
            return;
        }
        self.highest = term;
        self.pending = true;
    }

    /// Returns a term to pass to the election. Only an active node is rate-limited.
    pub(super) fn poll(&mut self, now: Time, active: bool) -> Option<u32> {
        if !self.pending || (active && now < self.next_advance) {
            return None;
        }
        self.pending = false;
        if active {
            self.next_advance = now.after(INTERVAL);
        }
        Some(self.highest)
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.pending.then_some(self.next_advance)
    }

    pub(super) fn highest(&self) -> u32 {
        self.highest
    }
}
