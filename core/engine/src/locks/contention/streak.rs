//! Decides whether the waits for one key keep failing, and why. A *streak* is a series of failed
//! waits. It is reported as an incident once it has lasted for [`REPORT_AFTER`]. Two detectors
//! measure it:
//!
//! - [`Stuck`] follows the failures while the key keeps one holder. No wait can succeed meanwhile,
//!   so a few failures are enough evidence.
//! - [`Overload`] follows the failures across holders. The key may then merely be busy, so the
//!   failures must be a noticeable share of both the waits and the time. It checks that for
//!   consecutive periods, called *samples*.

use super::WaitFailure;
use crate::locks::LockTable;
use crate::locks::table::Blockers;
use crate::time::Time;
use fairlock_protocol::Millis;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// A streak becomes an incident when it is this long.
const REPORT_AFTER: Millis = Millis(60_000);

/// The longest time between two failures behind one holder that continues the streak. It is long
/// because a scheduled job fails only once per run.
const MAX_STUCK_GAP: Millis = Millis(15 * 60_000);
/// The evidence for a stuck holder: two timeouts, or other failures in six different seconds. A
/// waiter that leaves is weaker evidence than one that times out, because its process may just be
/// restarting.
const STUCK_EVIDENCE: u32 = 6;
/// The evidence that a timeout adds. Any other failure adds 1.
const TIMEOUT_EVIDENCE: u32 = 3;

/// The longest time between two failures in an overload. It covers a stampede once a minute.
const MAX_OVERLOAD_GAP: Millis = Millis(90_000);
/// The least duration of a sample before the failures have been reported. Afterwards it is
/// [`REPORT_AFTER`].
const MIN_SAMPLE_TIME: Millis = Millis(20_000);
/// The number of samples that must show an overload. It exceeds 1, so that a single burst of
/// failures is not reported.
const MIN_SAMPLES: u32 = 2;
/// In an overload, at least one wait in this many fails.
const MAX_WAITS_PER_FAILURE: u64 = 20;
/// In an overload, the failed waits add up to at least the elapsed time divided by this.
const MAX_ELAPSED_PER_FAILED_TIME: u64 = 4;
/// The least time that a failed wait counts as, so that short timeouts cannot hide frequent
/// failures.
const MIN_FAILED_TIME: Millis = Millis(1000);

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

/// A wait that has just failed.
#[derive(Clone, Copy)]
pub(super) struct FailedWait {
    pub(super) how: WaitFailure,
    pub(super) waited: Millis,
    pub(super) blockers: Blockers,
}

impl FailedWait {
    /// Returns how much this failure counts towards [`STUCK_EVIDENCE`].
    fn evidence(self) -> u32 {
        match self.how {
            WaitFailure::TimedOut => TIMEOUT_EVIDENCE,
            WaitFailure::Cancelled | WaitFailure::Disconnected => 1,
        }
    }
}

/// The failures behind one holder.
struct Stuck {
    blockers: Blockers,
    first: Time,
    last: Time,
    /// The sum of the failures' evidence, up to [`STUCK_EVIDENCE`].
    evidence: u32,
}

impl Stuck {
    fn new(now: Time, wait: FailedWait) -> Self {
        Self {
            blockers: wait.blockers,
            first: now,
            last: now,
            evidence: wait.evidence(),
        }
    }

    /// Adds a failure, and returns whether it has made the streak long enough to report.
    fn extend(&mut self, now: Time, wait: FailedWait) -> bool {
        let was_reportable = self.length() >= REPORT_AFTER;

        // Many waiters leave together when their process exits, so failures other than timeouts
        // count at most once per second.
        let is_new_second = now.0 / MICROS_PER_SECOND != self.last.0 / MICROS_PER_SECOND;
        if wait.how == WaitFailure::TimedOut || is_new_second {
            self.evidence = STUCK_EVIDENCE.min(self.evidence + wait.evidence());
        }
        self.blockers = wait.blockers;
        self.last = now;

        !was_reportable && self.length() >= REPORT_AFTER
    }

    /// Returns the time that the failures span, or zero while there is too little evidence.
    fn length(&self) -> Millis {
        if self.evidence < STUCK_EVIDENCE {
            return Millis(0);
        }
        self.last.since(self.first)
    }
}

/// The waits that have ended during part of a streak.
#[derive(Default)]
struct Sample {
    waits: u64,
    failures: u64,
    failed_millis: u64,
}

impl Sample {
    fn add_failure(&mut self, waited: Millis) {
        self.waits += 1;
        self.failures += 1;
        self.failed_millis = self
            .failed_millis
            .saturating_add(waited.max(MIN_FAILED_TIME).0);
    }

    fn shows_overload(&self, elapsed: Millis) -> bool {
        self.failures * MAX_WAITS_PER_FAILURE >= self.waits
            && self.failed_millis >= elapsed.0 / MAX_ELAPSED_PER_FAILED_TIME
    }
}

/// Consecutive samples that each show an overload.
struct Overload {
    first: Time,
    complete_samples: u32,
    /// The end of the complete samples, and the start of `sample`.
    sampled_until: Time,
    sample: Sample,
    /// Whether these failures have caused an incident, for either reason.
    is_reported: bool,
}

impl Overload {
    fn new(now: Time) -> Self {
        Self {
            first: now,
            complete_samples: 0,
            sampled_until: now,
            sample: Sample::default(),
            is_reported: false,
        }
    }

    /// Ends the sample if it is long enough, and starts over if that sample shows no overload.
    /// Returns true once per overload, when the caller must report it.
    fn end_sample(&mut self, now: Time) -> bool {
        // After a report, longer samples keep a short lull from ending the alert.
        let min_time = if self.is_reported {
            REPORT_AFTER
        } else {
            MIN_SAMPLE_TIME
        };
        let elapsed = now.since(self.sampled_until);
        if elapsed < min_time {
            return false;
        }

        let sample = std::mem::take(&mut self.sample);
        if !sample.shows_overload(elapsed) {
            *self = Self::new(now);
            return false;
        }

        self.complete_samples = self.complete_samples.saturating_add(1);
        self.sampled_until = now;

        let is_new = !self.is_reported && self.length() >= REPORT_AFTER;
        self.is_reported |= is_new;
        is_new
    }

    /// Returns the time that the complete samples span, or zero while they are too few to count.
    fn length(&self) -> Millis {
        if self.complete_samples < MIN_SAMPLES && !self.is_reported {
            return Millis(0);
        }
        self.sampled_until.since(self.first)
    }
}

/// The consecutive failures of the waits for one key.
pub(super) struct FailureStreak {
    stuck: Stuck,
    overload: Overload,
}

impl FailureStreak {
    /// Starts a streak with its first failure.
    pub(super) fn new(now: Time, wait: FailedWait) -> Self {
        Self {
            stuck: Stuck::new(now, wait),
            overload: Overload::new(now),
        }
    }

    pub(super) fn record_grant(&mut self) {
        self.overload.sample.waits += 1;
    }

    /// Passes a failure to both detectors, and returns a cause if an incident must be reported.
    /// That happens once for each stuck holder, and once for each overload.
    pub(super) fn record_failure(&mut self, now: Time, wait: FailedWait) -> Option<FailureCause> {
        if self.failed_within(now, MAX_OVERLOAD_GAP) {
            self.overload.sample.add_failure(wait.waited);
        } else {
            self.overload = Overload::new(now);
        }

        // While the holder stays the same, only `stuck` can report. Its report also counts for
        // `overload`, so that the same failures do not cause a second incident.
        if self.failed_within(now, MAX_STUCK_GAP) && self.stuck.blockers.overlaps(wait.blockers) {
            let must_report = self.stuck.extend(now, wait);
            self.overload.is_reported |= must_report;
            return must_report.then_some(FailureCause::StuckHolder);
        }

        // The holder has changed, or the last failure is too long ago.
        self.stuck = Stuck::new(now, wait);
        let must_report = self.overload.end_sample(now);
        must_report.then_some(FailureCause::Overloaded)
    }

    /// Returns the time of the first failure behind the present holder, or `None` if no wait has
    /// recently failed behind that holder.
    pub(super) fn stuck_since(&self, now: Time, table: &LockTable) -> Option<Time> {
        let is_blocked =
            self.failed_within(now, MAX_STUCK_GAP) && table.is_still_blocked(self.stuck.blockers);
        is_blocked.then_some(self.stuck.first)
    }

    /// Returns the time for which waits have kept failing, or zero if they have stopped.
    pub(super) fn length(&self, now: Time, table: &LockTable) -> Millis {
        if self.failed_within(now, MAX_OVERLOAD_GAP) {
            self.stuck.length().max(self.overload.length())
        } else if self.stuck_since(now, table).is_some() {
            self.stuck.length()
        } else {
            Millis(0)
        }
    }

    fn failed_within(&self, now: Time, gap: Millis) -> bool {
        // Every failure either extends or replaces `stuck`, so `stuck.last` is the latest failure.
        now <= self.stuck.last.after(gap)
    }
}
