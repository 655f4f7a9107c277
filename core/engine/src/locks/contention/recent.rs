//! The totals of one key's waits over the last few minutes.

use crate::time::Time;
use std::time::Duration;

const MINUTES: usize = 5;
const MICROS_PER_MINUTE: u64 = 60_000_000;

/// The total duration and the outcomes of a number of waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WaitTotals {
    pub(super) micros: u64,
    /// The number that ended with a grant.
    pub granted: u64,
    /// The number that failed.
    pub failed: u64,
}

impl WaitTotals {
    /// Returns the time that the waits took.
    pub fn waited(self) -> Duration {
        Duration::from_micros(self.micros)
    }

    pub(super) fn add_time(&mut self, now: Time, since: Time) {
        self.micros = self.micros.saturating_add(now.0.saturating_sub(since.0));
    }
}

/// The waits that ended in the present minute or in the four before it.
#[derive(Default)]
pub(super) struct RecentWaits {
    /// The minute that `minutes[0]` covers, counted from `Time(0)`.
    latest: u64,
    /// The totals of consecutive minutes, latest first.
    minutes: [WaitTotals; MINUTES],
}

impl RecentWaits {
    pub(super) fn record_grant(&mut self, now: Time, since: Time) {
        self.record(now, since).granted += 1;
    }

    pub(super) fn record_failure(&mut self, now: Time, since: Time) {
        self.record(now, since).failed += 1;
    }

    /// Adds the duration of a wait to the present minute, and returns that minute's totals.
    fn record(&mut self, now: Time, since: Time) -> &mut WaitTotals {
        let outdated = self.outdated(now);
        if outdated > 0 {
            self.minutes.rotate_right(outdated);
            self.minutes[..outdated].fill(WaitTotals::default());
            self.latest = now.0 / MICROS_PER_MINUTE;
        }

        self.minutes[0].add_time(now, since);
        &mut self.minutes[0]
    }

    pub(super) fn totals(&self, now: Time) -> WaitTotals {
        let mut totals = WaitTotals::default();
        for minute in &self.minutes[..MINUTES - self.outdated(now)] {
            totals.micros = totals.micros.saturating_add(minute.micros);
            totals.granted += minute.granted;
            totals.failed += minute.failed;
        }
        totals
    }

    /// Returns how many of the stored minutes are too old to count.
    fn outdated(&self, now: Time) -> usize {
        let elapsed = (now.0 / MICROS_PER_MINUTE).saturating_sub(self.latest);
        elapsed.min(MINUTES as u64) as usize
    }
}
