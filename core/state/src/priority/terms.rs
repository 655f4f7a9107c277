//! Term changes that the election does not initiate: a client has seen a higher term, or the token
//! counter is running out ("Fencing tokens" in `docs/semantics.md`).

use crate::log_rate_limited;
use crate::time::{Now, Time};
use fairlock_protocol::{Millis, Token};

/// How far a client's term may be ahead of the wall clock: one year.
const MAX_CLIENT_LEAD: u32 = 31_536_000;
/// Limits how often clients can make the active node wait for an fsync, and paces failed writes.
const INTERVAL: Millis = Millis(1000);

pub(super) fn term_of(token: Token) -> u32 {
    (token.get() >> 32) as u32
}

pub(super) fn node_of(token: Token) -> u8 {
    (token.get() >> 28) as u8 & 0xf
}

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

/// The background write of the term that starts when the token counter is exhausted.
#[derive(Default)]
pub(super) struct Reservation {
    writing: Option<u32>,
    retry_at: Time,
}

impl Reservation {
    /// Returns whether to write `term` now.
    pub(super) fn start(&mut self, now: Time, term: u32) -> bool {
        let ready = self.writing.is_none() && now >= self.retry_at;
        if ready {
            self.writing = Some(term);
        }
        ready
    }

    /// Returns whether `term` was written for this reservation.
    pub(super) fn finish(&mut self, term: u32) -> bool {
        self.writing.take_if(|writing| *writing == term).is_some()
    }

    pub(super) fn fail(&mut self, now: Time, term: u32) {
        if self.finish(term) {
            self.retry_at = now.after(INTERVAL);
        }
    }
}
