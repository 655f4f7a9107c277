//! Warns if a waiter's key has a disconnected holder, or if an unlimited wait has become long
//! (Disconnected holders 5). Always runs in the background.
//!
//! The list of holders is optional, so the request is sent once and every failure is ignored.

use super::query::held_lock;
use crate::delivery::exchange::{Exchange, Trigger};
use crate::durations::{HOLDER_CHECK_INTERVAL, HOLDER_CHECK_TIMEOUT};
use crate::io::{CallOutcome, OperationId, PoolSlot};
use crate::ops::operation::{OpContext, OpInput, Operation};
use crate::time::{Micros, SECOND, Timestamp};
use fairlock_protocol::{GrantState, Holder, Key, Opcode, Reply, Request};

/// The number of a key's oldest holders that are checked.
const MAX_HOLDERS: u32 = 100;

/// The state machine of one check.
pub(super) struct HolderCheckOp {
    key: Key,
    /// The acquire that is waiting for `key`.
    acquire: OperationId,
    /// The acquire's connection, until the request is sent on it.
    slot: Option<PoolSlot>,
    deadline: Timestamp,
    /// How long the acquire has waited, if that is long enough for a `long_wait` warning.
    long_wait: Option<Micros>,
    oldest_holder: Option<String>,
    disconnected_holder: Option<String>,
}

impl HolderCheckOp {
    /// Checks the holders that `acquire` is waiting for. Returns false if the check was skipped.
    pub(super) fn start(
        key: &Key,
        acquire: &Exchange,
        long_wait: Option<Micros>,
        cx: &mut OpContext,
    ) -> bool {
        let Some(slot) = acquire.current().map(|sent| sent.connection.slot) else {
            return false;
        };

        // Checks are rate limited, except for the one that reports a long wait. Waits that start
        // together stay in step, so a wait with nothing to report could otherwise take every check.
        let is_too_soon = long_wait.is_none() && cx.now < cx.next_holder_check;
        if is_too_soon || cx.now < cx.next_wait_warning || cx.router.pool[slot].is_stalled() {
            return false;
        }

        cx.next_holder_check = cx.now + HOLDER_CHECK_INTERVAL;
        let check = HolderCheckOp {
            key: key.clone(),
            acquire: acquire.id,
            slot: Some(slot),
            deadline: cx.now + HOLDER_CHECK_TIMEOUT,
            long_wait,
            oldest_holder: None,
            disconnected_holder: None,
        };
        if long_wait.is_some() {
            // Reserve the next warning for this check. Until `finish` ends the reservation, other
            // waits neither warn nor start a check.
            cx.next_wait_warning = check.deadline;
        }

        let exchange = cx.new_exchange(None, Opcode::Holders, Some(key));
        cx.start(exchange, check);
        true
    }

    fn send(&self, slot: PoolSlot, exchange: &mut Exchange, cx: &mut OpContext) {
        let tag = cx.tags.allocate();
        let request = Request::Holders {
            key: self.key.as_ref(),
            limit: MAX_HOLDERS,
            after: None,
            quiet: true,
            tag: Some(tag),
        };
        exchange.send(&request, tag, slot, &mut cx.router, cx.now);
    }

    /// Returns false once the acquire has ended, or has moved on to the next key of its set.
    fn is_waiting(&self, cx: &OpContext) -> bool {
        cx.scheduler.exchange(self.acquire).and_then(Exchange::key) == Some(&self.key)
    }

    /// Records one row of the listing, which starts with the oldest holder.
    fn add_holder(&mut self, holder: &Holder<'_>) {
        let describe = || held_lock(holder).describe_holder();
        self.oldest_holder.get_or_insert_with(describe);
        if holder.state == GrantState::Disconnected {
            self.disconnected_holder.get_or_insert_with(describe);
        }
    }

    /// Ends the check with the holders that have been received so far.
    fn finish(&self, exchange: &mut Exchange, cx: &mut OpContext) {
        if self.long_wait.is_some() {
            // End the reservation that `start` made, so that `warn` can log.
            cx.next_wait_warning = cx.now;
        }

        if self.is_waiting(cx) {
            self.warn(cx);
        }
        cx.finish(exchange, Ok(CallOutcome::Done));
    }

    fn warn(&self, cx: &mut OpContext) {
        if let Some(holder) = &self.disconnected_holder {
            let message = format!("waiting for a lock held by {holder}");
            cx.warn_of_wait("holder_disconnected", &self.key, message);
        } else if let Some(waited) = self.long_wait {
            let mut message = format!("still waiting after {}s for a lock", waited / SECOND);
            if let Some(holder) = &self.oldest_holder {
                message += &format!(" held by {holder}");
            }
            cx.warn_of_wait("long_wait", &self.key, message);
        }
    }
}

impl Operation for HolderCheckOp {
    fn handle(&mut self, input: OpInput<'_>, exchange: &mut Exchange, cx: &mut OpContext) {
        let slot = self.slot.take();
        match (input, slot) {
            (OpInput::Trigger(Trigger::Ready), Some(slot)) => self.send(slot, exchange, cx),
            (OpInput::Row(Reply::HolderRow { holder, .. }), _) => self.add_holder(holder),
            // The final reply and every failure end the check alike.
            _ => self.finish(exchange, cx),
        }
    }

    fn deadline(&self, _exchange: &Exchange, _now: Timestamp) -> Option<Timestamp> {
        Some(self.deadline)
    }
}
