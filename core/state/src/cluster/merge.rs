//! The transfer of grants and releases from a node that stepped down to the active node.
//!
//! The sender requests replication only after every item is acknowledged, and keeps the items until
//! it has caught up. If the receiver fails before that, its successor gets them again.

use super::frame::{Frame, MergeItem};
use super::outbox::Outbox;
use crate::time::Time;
use fairlock_protocol::Millis;

/// Items per frame. With the longest keys and names, this stays below the frame size limit.
const BATCH: usize = 256;
/// The maximum number of unacknowledged items.
const WINDOW: usize = 16 * BATCH;
/// A receiver that is handing off or checking its leadership ignores items, so they are resent.
const RETRY_INTERVAL: Millis = Millis(250);

/// A go-back-N sender. Merging is idempotent, so the receiver keeps no state.
pub(super) struct Merge {
    /// Grants come first, because a release can hand its key to a waiter.
    items: Vec<MergeItem>,
    /// The time to which the durations in `items` refer.
    created: Time,
    round: u64,
    sent: usize,
    acknowledged: usize,
    retry_at: Time,
}

impl Merge {
    pub(super) fn new(now: Time, items: Vec<MergeItem>) -> Self {
        Self {
            items,
            created: now,
            round: now.0,
            sent: 0,
            acknowledged: 0,
            retry_at: Time(0),
        }
    }

    /// Starts over, because the receiver may be a different process now.
    pub(super) fn restart(&mut self) {
        self.round = self.round.wrapping_add(1);
        self.acknowledged = 0;
        self.retry_at = Time(0);
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.acknowledged >= self.items.len()
    }

    pub(super) fn acknowledge(&mut self, now: Time, round: u64, offset: usize) {
        if (round, offset) == (self.round, self.acknowledged) {
            self.acknowledged += BATCH;
            self.sent = self.sent.max(self.acknowledged);
            self.retry_at = now.after(RETRY_INTERVAL);
        }
    }

    /// Queues the frames that are due, and returns when to call again.
    pub(super) fn send(&mut self, now: Time, outbox: &mut Outbox) -> Time {
        if now >= self.retry_at {
            self.sent = self.acknowledged;
            self.retry_at = now.after(RETRY_INTERVAL);
        }
        // Rounded down, so that no lease is shortened.
        let elapsed = now.0.saturating_sub(self.created.0) / 1000;
        while self.sent < self.items.len().min(self.acknowledged + WINDOW) && outbox.has_room() {
            let mut items: Vec<_> = self.items[self.sent..]
                .iter()
                .take(BATCH)
                .cloned()
                .collect();
            items.retain_mut(|item| match item {
                MergeItem::Grant(grant) => {
                    grant.remaining.0 = grant.remaining.0.saturating_sub(elapsed);
                    grant.age.0 = grant.age.0.saturating_add(elapsed);
                    grant.remaining.0 > 0
                }
                MergeItem::Release(_) => true,
            });
            outbox.push(&Frame::Merge {
                round: self.round,
                offset: self.sent,
                items,
            });
            self.sent += BATCH;
        }
        self.retry_at
    }
}
