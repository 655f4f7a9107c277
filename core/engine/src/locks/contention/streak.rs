//! Decides whether the waits for one key keep failing, and why.
//!
//! Behind one holder, every failure counts, because no wait succeeds. If the holder changes, the key
//! may merely be busy, so failures count only while they are both frequent and a noticeable share of
//! the waits. That share is measured over short samples, so that one burst of failures cannot make
//! later ones look frequent.

use crate::locks::{GrantId, LockTable};
use crate::time::Time;
use fairlock_protocol::Millis;

/// A streak becomes an incident when it is this long.
const REPORT_AFTER: Millis = Millis(60_000);
/// The longest time between two failures behind one holder. A scheduled job fails only once per run.
const MAX_STUCK_GAP: Millis = Millis(15 * 60_000);
/// The longest time between two failures behind different holders.
const MAX_OVERLOAD_GAP: Millis = Millis(30_000);
const MIN_SAMPLE_TIME: Millis = Millis(20_000);
/// A key is overloaded if at least one of this many waits fails.
const MAX_WAITS_PER_FAILURE: u64 = 20;

/// Why the waits for a key keep failing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureCause {
    /// The key keeps the same holder.
    StuckHolder,
    /// The holder changes, but too slowly for the demand.
    Overloaded,
}

impl FailureCause {
    /// Returns the reason in an incident.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::StuckHolder => "one holder is stuck",
            Self::Overloaded => "the key is overloaded",
        }
    }
}

/// The time from one failure to a later one.
#[derive(Clone, Copy)]
struct Span {
    first: Time,
    last: Time,
}

impl Span {
    fn at(now: Time) -> Self {
        Self {
            first: now,
            last: now,
        }
    }

    fn length(self) -> Millis {
        self.last.since(self.first)
    }

    fn is_long(self) -> bool {
        self.length() >= REPORT_AFTER
    }

    /// Returns whether the span has just become long.
    fn extend(&mut self, now: Time) -> bool {
        let was_long = self.is_long();
        self.last = now;
        self.is_long() && !was_long
    }
}

/// Consecutive failures of the waits for one key.
pub(super) struct FailureStreak {
    /// The key's latest grant at the latest failure.
    holder: Option<GrantId>,
    /// The failures behind `holder`.
    stuck: Span,
    /// From the first failure to the end of the latest complete sample.
    overload: Span,
    failures: u64,
    /// The waits that have ended since that sample.
    sampled_waits: u64,
    sampled_failures: u64,
}

impl FailureStreak {
    /// Starts a streak with its first failure.
    pub(super) fn new(now: Time, holder: Option<GrantId>) -> Self {
        Self {
            holder,
            stuck: Span::at(now),
            overload: Span::at(now),
            failures: 1,
            sampled_waits: 0,
            sampled_failures: 0,
        }
    }

    pub(super) fn record_grant(&mut self) {
        self.sampled_waits += 1;
    }

    /// Continues or restarts the streak. Returns a cause once for each stuck holder, and once for
    /// each overload.
    pub(super) fn record_failure(
        &mut self,
        now: Time,
        holder: Option<GrantId>,
    ) -> Option<FailureCause> {
        self.failures += 1;
        self.sampled_waits += 1;
        self.sampled_failures += 1;
        if holder.is_some() && holder == self.holder && self.failed_within(now, MAX_STUCK_GAP) {
            return self.stuck.extend(now).then_some(FailureCause::StuckHolder);
        }
        let is_sample_complete = now >= self.overload.last.after(MIN_SAMPLE_TIME);
        let are_failures_rare = self.sampled_failures * MAX_WAITS_PER_FAILURE < self.sampled_waits;
        // The failures behind a stuck holder do not show an overload.
        if self.stuck.is_long()
            || !self.failed_within(now, MAX_OVERLOAD_GAP)
            || (is_sample_complete && are_failures_rare)
        {
            *self = Self::new(now, holder);
            return None;
        }
        self.holder = holder;
        self.stuck = Span::at(now);
        if !is_sample_complete {
            return None;
        }
        self.sampled_waits = 0;
        self.sampled_failures = 0;
        self.overload
            .extend(now)
            .then_some(FailureCause::Overloaded)
    }

    pub(super) fn start(&self) -> Time {
        self.overload.first
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures
    }

    /// Returns whether another failure could continue the streak.
    pub(super) fn is_current(&self, now: Time, table: &LockTable) -> bool {
        self.failed_within(now, MAX_OVERLOAD_GAP) || self.has_same_holder(now, table)
    }

    /// Returns whether the next failure would be behind the same holder as the previous one.
    pub(super) fn has_same_holder(&self, now: Time, table: &LockTable) -> bool {
        self.failed_within(now, MAX_STUCK_GAP)
            && self
                .holder
                .is_some_and(|holder| table.is_latest_grant(holder))
    }

    /// Returns the time for which waits have kept failing, or zero if they have stopped.
    pub(super) fn length(&self, now: Time, table: &LockTable) -> Millis {
        if self.failed_within(now, MAX_OVERLOAD_GAP) {
            self.stuck.length().max(self.overload.length())
        } else if self.has_same_holder(now, table) {
            self.stuck.length()
        } else {
            Millis(0)
        }
    }

    fn failed_within(&self, now: Time, time: Millis) -> bool {
        now <= self.stuck.last.after(time)
    }
}
