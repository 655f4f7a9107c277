//! Paces the background fsyncs that protect long grants (Durability 8).

use crate::locks::LongGrants;
use crate::time::Time;
use fairlock_protocol::Millis;

/// The least time between two fsyncs for long grants.
const INTERVAL: Millis = Millis(100);
/// The next fsync also waits this many times as long as the last one took, because some file
/// systems block writes during an fsync.
const BACKOFF_FACTOR: u64 = 4;
/// Limits that wait, so that one stall does not leave the later grants unprotected for minutes.
const MAX_BACKOFF: Millis = Millis(4_000);

/// Decides when to fsync because a long grant has started, ended or changed its lease. The end
/// matters too, because the key would otherwise be held again after power loss.
#[derive(Default)]
pub(super) struct LongSync {
    /// The table's long grants at the last update.
    grants: LongGrants,
    /// Whether they have changed since the last request for an fsync.
    has_changes: bool,
    not_before: Time,
    /// When the latest fsync started, whatever its cause.
    sync_started: Time,
}

impl LongSync {
    pub(super) fn update(&mut self, grants: LongGrants) {
        self.has_changes |= grants.changes != self.grants.changes;
        self.grants = grants;
    }

    /// Returns whether the table had a long grant at the last update.
    pub(super) fn has_grants(&self) -> bool {
        self.grants.held > 0
    }

    /// Returns when an fsync is due, if one is needed.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.has_changes.then_some(self.not_before)
    }

    /// Returns whether to request an fsync now.
    pub(super) fn take_due(&mut self, now: Time) -> bool {
        let is_due = self.has_changes && self.not_before <= now;
        if is_due {
            self.has_changes = false;
            self.not_before = now.after(INTERVAL);
        }
        is_due
    }

    pub(super) fn sync_started(&mut self, now: Time) {
        self.sync_started = now;
    }

    pub(super) fn sync_ended(&mut self, now: Time) {
        let took = now.since(self.sync_started);
        let backoff = Millis(took.0.saturating_mul(BACKOFF_FACTOR)).min(MAX_BACKOFF);
        self.not_before = self.not_before.max(now.after(backoff));
    }
}
