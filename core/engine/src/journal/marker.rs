//! Tracks whether the disk has recorded that the journal has failed (Durability 6).
//!
//! A node with a failed journal may keep granting only if its next start is certain to pause grants.
//! That start reads the *marker*, the file `running`, which is on the same disk. So the node first
//! empties and fsyncs the marker, and rejects grants for as long as that fails.

use crate::time::Time;
use fairlock_protocol::Millis;

/// The time between a failed attempt and the next one.
const RETRY_DELAY: Millis = Millis(1_000);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Marker {
    /// The journal has not failed, or has only just done so.
    #[default]
    Unneeded,
    /// Grants wait for the first attempt, until the deadline.
    Pending { deadline: Time },
    /// An attempt has failed or is overdue. The next one is due at this time.
    Failed { retry_at: Time },
    /// The empty file is durable.
    Stored,
}

impl Marker {
    /// Returns the state after an attempt that has failed at `now`.
    pub(super) fn failed(now: Time) -> Self {
        Self::Failed {
            retry_at: now.after(RETRY_DELAY),
        }
    }

    pub(super) fn has_failed(self) -> bool {
        matches!(self, Self::Failed { .. })
    }

    /// Returns whether to start an attempt, unless one is in progress.
    pub(super) fn is_due(self, now: Time) -> bool {
        match self {
            Self::Pending { .. } => true,
            Self::Failed { retry_at } => retry_at <= now,
            Self::Unneeded | Self::Stored => false,
        }
    }

    pub(super) fn is_overdue(self, now: Time) -> bool {
        matches!(self, Self::Pending { deadline } if deadline <= now)
    }

    /// Returns when the first attempt is overdue or, if `can_retry`, when the next one is due.
    pub(super) fn poll_timeout(self, can_retry: bool) -> Option<Time> {
        match self {
            Self::Pending { deadline } => Some(deadline),
            Self::Failed { retry_at } => can_retry.then_some(retry_at),
            Self::Unneeded | Self::Stored => None,
        }
    }
}
