//! Terms that no peer reports: those that clients have seen, and those that an absent peer may have
//! used (Fencing tokens 3 and 6 in `docs/semantics.md`).
//!
//! A *term* is the high part of a fencing token. When a node chooses a new term, the wall clock in
//! seconds since 2026 is its lower bound.

use crate::locks::{Engine, term_of};
use crate::log_rate_limited;
use crate::time::{Now, Time};
use fairlock_protocol::{Millis, Token};

/// How far a client's term may be ahead of the wall clock: one year.
const MAX_CLIENT_LEAD: u32 = 365 * 24 * 60 * 60;

/// Limits how often clients can make the active node wait for an fsync.
const ADVANCE_INTERVAL: Millis = Millis(1000);

/// The time from the first absence of a peer in a term until that term may be renewed.
const RENEWAL_DELAY: Millis = Millis(30_000);

/// Validates and rate-limits the terms that clients report.
pub(super) struct ClientTerms {
    /// The term from which [`MAX_CLIENT_LEAD`] is measured if the wall clock is implausible. It is
    /// fixed at startup, so that clients cannot raise the limit step by step.
    initial_term: u32,
    /// The highest token that was reported and accepted.
    highest: Option<Token>,
    /// Whether the election has yet to learn of `highest`.
    pending: bool,
    /// The earliest time at which an active node passes on another report.
    next_advance: Time,
}

impl ClientTerms {
    pub(super) fn new(initial_term: u32) -> Self {
        Self {
            initial_term,
            highest: None,
            pending: false,
            next_advance: Time::IMMEDIATELY,
        }
    }

    /// Records a client's token, unless this node's tokens or an earlier report already cover it,
    /// or its term is implausibly high.
    pub(super) fn report(&mut self, now: Now, token: Token, engine: &Engine) {
        let term = term_to_exceed(token, engine);
        if term <= engine.term() || Some(token) <= self.highest {
            return;
        }

        // A wall clock that is implausible reads as 0.
        let base = if now.wall == 0 {
            self.initial_term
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

    /// Takes the pending report, and returns the term that the election must exceed. On an active
    /// node, that causes a term advance, so it happens at most once per [`ADVANCE_INTERVAL`].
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
/// That is normally the token's own term. But a cluster that has lost its state can reuse a term,
/// so the token may be in the current term and still above all that this node has issued. The
/// election advances only past a higher term, so the result is then the next term.
///
/// The current term can change while a report is pending, so the result must not be stored.
fn term_to_exceed(token: Token, engine: &Engine) -> u32 {
    let term = term_of(token);
    let is_reused =
        engine.is_active() && term == engine.term() && Some(token) > engine.table().highest_token();
    term + u32::from(is_reused)
}

/// Decides when the active node *renews* its term, that is, starts a new one in order to move its
/// tokens up to the wall clock (Fencing tokens 3).
///
/// An absent peer may have issued tokens in a later term. It may never report that term, even if it
/// returns, because it can lose its disk. Without a renewal, fenced resources that have seen those
/// tokens would reject this node's tokens forever.
///
/// The renewal is due at the first grant or lease extension after [`RENEWAL_DELAY`], so an idle
/// node keeps its term. The side that still serves clients thus has the later term, and its journal
/// wins after a full outage.
#[derive(Default)]
pub(super) struct TermRenewal {
    /// The term to which the other fields refer.
    term: Option<u32>,
    /// The end of the delay, which starts when a peer is first absent during the term.
    delayed_until: Option<Time>,
    /// The number of leases that have started. It stops being updated when the delay ends.
    baseline: u64,
}

impl TermRenewal {
    /// Updates the delay, and returns whether to renew `serving_term`, the term in which this node
    /// is active. `leases_started` is the engine's running count of grants and lease extensions.
    pub(super) fn poll(
        &mut self,
        now: Time,
        serving_term: Option<u32>,
        is_peer_absent: bool,
        leases_started: u64,
    ) -> bool {
        if self.term != serving_term {
            self.term = serving_term;
            self.delayed_until = None;
        }

        if serving_term.is_some() && is_peer_absent {
            self.delayed_until.get_or_insert(now.after(RENEWAL_DELAY));
        }

        // Follow the count until the delay ends. After that, any difference is a lease that has
        // started since.
        if self.delayed_until.is_none_or(|end| now < end) {
            self.baseline = leases_started;
        }
        leases_started != self.baseline
    }
}
