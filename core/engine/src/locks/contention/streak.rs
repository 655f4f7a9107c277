//! Decides whether the waits for one key keep failing, and why.
//!
//! While one holder blocks the key, every failure counts. If the holder changes, the key may merely
//! be busy, so failures count only while they are both frequent and a noticeable share of the waits.

use crate::locks::{GrantId, LockTable};
use crate::time::Time;
use fairlock_protocol::Millis;

/// A streak becomes an incident when it is this long.
const REPORT_AFTER: Millis = Millis(60_000);
/// The longest time between two failures behind one holder. A scheduled job fails only once per run.
const MAX_STUCK_GAP: Millis = Millis(15 * 60_000);
/// The longest time between two failures behind different holders.
const MAX_OVERLOAD_GAP: Millis = Millis(30_000);
/// The share of failures is measured over samples of this length, so that one burst of failures
/// cannot make later ones look frequent.
const MIN_SAMPLE_TIME: Millis = Millis(20_000);
/// A key is overloaded if at least one wait in this many fails.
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
struct Interval {
    first: Time,
    last: Time,
}

impl Interval {
    fn at(now: Time) -> Self {
        Self {
            first: now,
            last: now,
        }
    }

    fn length(self) -> Millis {
        self.last.since(self.first)
    }

    fn is_reportable(self) -> bool {
        self.length() >= REPORT_AFTER
    }

    /// Returns whether the interval has just become reportable.
    fn extend(&mut self, now: Time) -> bool {
        let was_reportable = self.is_reportable();
        self.last = now;
        self.is_reportable() && !was_reportable
    }
}

/// Consecutive samples of a key's waits, each with a noticeable share of failures.
struct Overload {
    /// Covers the complete samples.
    interval: Interval,
    /// The waits that have ended in the incomplete sample.
    waits: u64,
    /// Those of them that failed.
    failures: u64,
}

impl Overload {
    fn new(interval: Interval) -> Self {
        Self {
            interval,
            waits: 0,
            failures: 0,
        }
    }

    /// Ends the sample if it is long enough. Returns whether the overload has become reportable.
    fn end_sample(&mut self, now: Time) -> bool {
        if now < self.interval.last.after(MIN_SAMPLE_TIME) {
            return false;
        }
        if self.failures * MAX_WAITS_PER_FAILURE < self.waits {
            self.interval = Interval::at(now);
        }
        *self = Self::new(self.interval);
        self.interval.extend(now)
    }
}

/// The consecutive failures of the waits for one key.
pub(super) struct FailureStreak {
    /// The grant that blocked the latest failed wait.
    holder: Option<GrantId>,
    /// The failures behind `holder`, so it ends with the key's latest failure.
    behind_holder: Interval,
    overload: Overload,
}

impl FailureStreak {
    /// Starts a streak with its first failure.
    pub(super) fn new(now: Time, holder: Option<GrantId>) -> Self {
        Self {
            holder,
            behind_holder: Interval::at(now),
            overload: Overload::new(Interval::at(now)),
        }
    }

    pub(super) fn record_grant(&mut self) {
        self.overload.waits += 1;
    }

    /// Returns a cause once for each stuck holder, and once for each overload.
    pub(super) fn record_failure(
        &mut self,
        now: Time,
        holder: Option<GrantId>,
    ) -> Option<FailureCause> {
        // The failures behind a stuck holder do not show an overload.
        if self.failed_within(now, MAX_OVERLOAD_GAP) && !self.behind_holder.is_reportable() {
            self.overload.waits += 1;
            self.overload.failures += 1;
        } else {
            self.overload = Overload::new(Interval::at(now));
        }
        if holder.is_some() && holder == self.holder && self.failed_within(now, MAX_STUCK_GAP) {
            let is_stuck = self.behind_holder.extend(now);
            return is_stuck.then_some(FailureCause::StuckHolder);
        }
        self.holder = holder;
        self.behind_holder = Interval::at(now);
        let is_overloaded = self.overload.end_sample(now);
        is_overloaded.then_some(FailureCause::Overloaded)
    }

    /// Returns the time of the first failure behind the present holder, unless it has had none.
    pub(super) fn stuck_since(&self, now: Time, table: &LockTable) -> Option<Time> {
        let is_blocked = self.failed_within(now, MAX_STUCK_GAP)
            && self.holder.is_some_and(|holder| table.is_blocking(holder));
        is_blocked.then_some(self.behind_holder.first)
    }

    /// Returns the time for which waits have kept failing, or zero if they have stopped.
    pub(super) fn length(&self, now: Time, table: &LockTable) -> Millis {
        if self.failed_within(now, MAX_OVERLOAD_GAP) {
            let overload = self.overload.interval.length();
            self.behind_holder.length().max(overload)
        } else if self.stuck_since(now, table).is_some() {
            self.behind_holder.length()
        } else {
            Millis(0)
        }
    }

    fn failed_within(&self, now: Time, gap: Millis) -> bool {
        now <= self.behind_holder.last.after(gap)
    }
}
