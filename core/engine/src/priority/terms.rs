//! Terms that no peer reports: those that clients have seen, and those that an absent peer may have
//! used (Fencing tokens 3 and 6 in `docs/semantics.md`).

use crate::locks::{Engine, term_of};
use crate::log_rate_limited;
use crate::time::{Now, Time};
use fairlock_protocol::{Millis, Token};

/// How far a client's term may be ahead of the wall clock: one year.
const MAX_CLIENT_LEAD: u32 = 365 * 24 * 60 * 60;

/// Limits how often clients can make the active node wait for an fsync.
const ADVANCE_INTERVAL: Millis = Millis(1000);

/// How long a term lasts once a peer has been absent during it.
const RENEWAL_DELAY: Millis = Millis(30_000);

/// Validates and rate-limits the terms that clients report.
pub(super) struct ClientTerms {
    /// Replaces an implausible wall clock. Clients cannot move it.
    initial: u32,
    /// The highest token that was reported and accepted.
    highest: Option<Token>,
    /// Whether the election has yet to learn of `highest`.
    pending: bool,
    /// The earliest time at which an active node passes on another report.
    next_advance: Time,
}

impl ClientTerms {
    pub(super) fn new(initial: u32) -> Self {
        Self {
            initial,
            highest: None,
            pending: false,
            next_advance: Time::IMMEDIATELY,
        }
    }

    /// Records a client's token, unless its term is already exceeded or is implausibly high.
    pub(super) fn report(&mut self, now: Now, token: Token, engine: &Engine) {
        let term = term_to_exceed(token, engine);
        if term <= engine.term() || Some(token) <= self.highest {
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

        self.highest = Some(token);
        self.pending = true;
    }

    /// Returns a term to pass to the election. Only an active node is rate-limited.
    pub(super) fn poll(&mut self, now: Time, is_active: bool, engine: &Engine) -> Option<u32> {
        if !self.pending || (is_active && now < self.next_advance) {
            return None;
        }

        self.pending = false;
        if is_active {
            self.next_advance = now.after(ADVANCE_INTERVAL);
        }
        Some(term_to_exceed(self.highest?, engine))
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.pending.then_some(self.next_advance)
    }

    /// Returns the term of the highest accepted token, or 0.
    pub(super) fn highest_term(&self) -> u32 {
        self.highest.map_or(0, term_of)
    }
}

/// Returns the term that the election must treat as used, so that new tokens exceed `token`.
///
/// A cluster that has lost its state can reuse a term, and only a higher one makes the active node
/// advance. The result depends on the current term, which can change while a report is pending.
fn term_to_exceed(token: Token, engine: &Engine) -> u32 {
    let term = term_of(token);
    let is_reused =
        engine.is_active() && term == engine.term() && Some(token) > engine.table().highest_token();
    term + u32::from(is_reused)
}

/// Decides when the active node renews its term, which moves its tokens up to the wall clock.
///
/// An absent peer may have used a later term. It may never report that, even if it returns, because
/// it can lose its disk. Fenced resources would then reject this node's tokens forever.
///
/// The renewal is due only once the node grants or renews a lease after the delay. The side that
/// still serves clients thus has the later term, and its journal wins after a full outage.
#[derive(Default)]
pub(super) struct TermRenewal {
    /// The term to which the other fields refer.
    term: Option<u32>,
    /// The end of the delay, which starts when a peer is first absent during the term.
    delayed_until: Option<Time>,
    /// The number of leases that had started by the end of the delay.
    leases_started: u64,
}

impl TermRenewal {
    /// Returns whether to renew `term`, which is `None` unless this node is active.
    pub(super) fn poll(
        &mut self,
        now: Time,
        term: Option<u32>,
        is_peer_absent: bool,
        leases_started: u64,
    ) -> bool {
        if self.term != term {
            self.term = term;
            self.delayed_until = None;
        }

        if term.is_some() && is_peer_absent {
            self.delayed_until.get_or_insert(now.after(RENEWAL_DELAY));
        }

        if self.delayed_until.is_none_or(|end| now < end) {
            self.leases_started = leases_started;
        }
        leases_started != self.leases_started
    }
}
