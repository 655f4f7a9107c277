//! Paces the fsyncs that protect long grants (Durability 8).
//!
//! An fsync for which a reply waits starts at once. The *background* fsyncs cover the other changes
//! of long grants: their ends, and everything on a standby.
//!
//! Some file systems block writes during an fsync, which stalls every client. So each kind of fsync
//! has a backoff: the background ones after any slow fsync, and the others after a blocked write.

use crate::locks::LongGrants;
use crate::time::Time;
use fairlock_protocol::Millis;

/// The least time between two background fsyncs.
const INTERVAL: Millis = Millis(100);
/// A backoff lasts this many times as long as its cause.
const BACKOFF_FACTOR: u64 = 4;
/// Limits a backoff, so that one stall does not leave the later grants unprotected for minutes.
const MAX_BACKGROUND_BACKOFF: Millis = Millis(4_000);
/// A client that tries a lock waits a second for the reply. Any stall of the process can look like
/// a blocked write, so a longer backoff would fail such calls on a fast disk.
const MAX_AWAITED_BACKOFF: Millis = Millis(800);
/// How long replies wait while no further entry becomes durable.
const STALL_TIMEOUT: Millis = Millis(10_000);

/// The wait of the replies to long grants.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum ReplyWait {
    #[default]
    None,
    /// They fail at the deadline, unless another entry becomes durable.
    Until(Time),
    /// The deadline has passed, and no entry has become durable since.
    Stalled,
}

/// Decides when to fsync because a long grant has started, ended or changed its lease. The end
/// matters too, because the key would otherwise be held again after power loss.
#[derive(Default)]
pub(super) struct LongSync {
    /// The table's long grants at the last update.
    grants: LongGrants,
    /// Whether they have changed since the last request for an fsync.
    has_changes: bool,
    background_not_before: Time,

    /// The highest index for whose fsync a reply has waited.
    awaited: u64,
    awaited_not_before: Time,
    wait: ReplyWait,

    /// When the latest fsync started, whatever its cause.
    sync_started: Time,
    /// The longest write during that fsync.
    blocked: Millis,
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

    /// Records that a reply waits until `index` is durable.
    pub(super) fn await_index(&mut self, index: u64) {
        self.awaited = self.awaited.max(index);
    }

    /// Forgets the waiting replies, because they fail or their log has been replaced.
    pub(super) fn cancel_wait(&mut self) {
        self.awaited = 0;
        self.wait = ReplyWait::None;
    }

    /// Records that a further entry has become durable.
    pub(super) fn record_progress(&mut self) {
        self.wait = ReplyWait::None;
    }

    /// Starts or ends the deadline of the replies that wait for entries after `durable`. Returns
    /// whether it has just passed.
    pub(super) fn check_wait(&mut self, now: Time, durable: u64) -> bool {
        match self.wait {
            ReplyWait::None if self.awaited > durable => {
                self.wait = ReplyWait::Until(now.after(STALL_TIMEOUT));
                false
            }
            ReplyWait::Until(deadline) if deadline <= now => {
                self.wait = ReplyWait::Stalled;
                true
            }
            _ => false,
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.wait == ReplyWait::Stalled
    }

    pub(super) fn wait_deadline(&self) -> Option<Time> {
        match self.wait {
            ReplyWait::Until(deadline) => Some(deadline),
            ReplyWait::None | ReplyWait::Stalled => None,
        }
    }

    /// Returns when an fsync is due, if one is needed beyond those up to the index `requested`.
    pub(super) fn next_sync(&self, requested: u64) -> Option<Time> {
        if self.awaited > requested {
            Some(self.awaited_not_before)
        } else {
            self.has_changes.then_some(self.background_not_before)
        }
    }

    /// Records that an fsync of all entries so far has been requested.
    pub(super) fn sync_requested(&mut self, now: Time) {
        self.has_changes = false;
        self.background_not_before = now.after(INTERVAL);
    }

    pub(super) fn sync_started(&mut self, now: Time) {
        self.sync_started = now;
        self.blocked = Millis(0);
    }

    /// Records a write during an fsync. One that takes less than a millisecond has not blocked.
    pub(super) fn record_write(&mut self, started: Time, ended: Time) {
        let took = Millis(ended.0.saturating_sub(started.0) / 1000);
        self.blocked = self.blocked.max(took);
    }

    pub(super) fn sync_ended(&mut self, now: Time) {
        let background = backoff(now.since(self.sync_started)).min(MAX_BACKGROUND_BACKOFF);
        self.background_not_before = self.background_not_before.max(now.after(background));

        let awaited = backoff(self.blocked).min(MAX_AWAITED_BACKOFF);
        self.awaited_not_before = now.after(awaited);
    }
}

fn backoff(cause: Millis) -> Millis {
    Millis(cause.0.saturating_mul(BACKOFF_FACTOR))
}
