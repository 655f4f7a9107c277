//! The clock of a Raft log, which gives every replica the leader's deadlines.
//!
//! An entry can reach a replica long after it was created, for example at a new member, so its time
//! of arrival says little. Instead, the leader logs how much time passes between records. The sum
//! of those intervals is the log's *time line*, on which a replica's deadlines are exact relative
//! to each other.
//!
//! The table stores its deadlines on that time line, and converts each to local time when it is
//! read, so a promotion does not have to visit them.

use crate::time::Time;

/// The position of a table on the log's time line.
#[derive(Clone, Copy)]
pub(crate) struct LogClock {
    /// The time of the last record, on the same scale as the table's deadlines.
    pub(super) time: Time,
    /// The local time at which that record arrived. It was created no later, so a deadline that is
    /// converted with this value can be late, but never early.
    pub(crate) arrived: Time,
}

impl LogClock {
    pub(super) fn starting_at(now: Time) -> Self {
        Self {
            time: now,
            arrived: now,
        }
    }

    /// Moves to a record that was created `micros` after the last one, and that arrived at `now`.
    pub(super) fn advance(&mut self, now: Time, micros: u64) {
        self.time = Time(self.time.0.saturating_add(micros));
        self.arrived = self.arrived.max(now);
    }

    /// Converts a time on the log's time line to local time.
    pub(super) fn to_local(self, time: Time) -> Time {
        if time == Time::NEVER {
            return time;
        }

        let skew = self.time.0.abs_diff(self.arrived.0);
        if self.arrived < self.time {
            Time(time.0.saturating_sub(skew))
        } else {
            Time(time.0.saturating_add(skew))
        }
    }
}
