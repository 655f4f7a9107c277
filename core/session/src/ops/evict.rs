//! Evicts a grant by its token (Eviction 1).
//!
//! An eviction is idempotent, so the request is resent until any transmission is answered. If the
//! grant belongs to a lock of this session, that lock is lost before the call completes (Leases 6).

use crate::delivery::exchange::{Delivery, Exchange, Trigger};
use crate::delivery::resend_periodically::ResendPeriodically;
use crate::error::LostReason;
use crate::io::{CallId, CallOutcome};
use crate::ops::operation::{OpContext, OpInput, Operation};
use crate::time::Timestamp;
use fairlock_protocol::{EvictionCause, Key, Opcode, Reply, Request, Token};
use std::time::Duration;

/// The state machine of an eviction.
pub(crate) struct EvictOp {
    key: Key,
    token: Token,
    resend: ResendPeriodically,
}

impl EvictOp {
    pub(crate) fn start(key: Key, token: Token, call: CallId, cx: &mut OpContext) {
        let exchange = cx.new_exchange(Some(call), Opcode::Release, Some(&key));
        let resend = ResendPeriodically::new(cx.now).fail_if_rejected();
        cx.start(exchange, EvictOp { key, token, resend });
    }

    fn deliver(&mut self, trigger: Trigger, exchange: &mut Exchange, cx: &mut OpContext) {
        match self
            .resend
            .handle(trigger, exchange, &mut cx.router, cx.now)
        {
            Delivery::Send(slot) => {
                let tag = cx.tags.allocate();
                let request = Request::Evict {
                    key: self.key.as_ref(),
                    token: self.token,
                    tag: Some(tag),
                };
                exchange.send(&request, tag, slot, &mut cx.router, cx.now);
            }
            Delivery::Wait => {}
            Delivery::Fail(error) => cx.finish(exchange, Err(error)),
        }
    }

    /// Reports the lock that has the token, if any, as lost, because either reply means that the
    /// token is stale. The lock still needs its release, which only the application may start.
    fn lose_own_lock(&self, reply: &Reply<'_>, cx: &mut OpContext) {
        let Some(id) = cx.locks.find(self.key.as_ref(), self.token) else {
            return;
        };

        if let Reply::Evicted { .. } = reply {
            cx.locks.update(id, |lock| {
                lock.eviction.get_or_insert(EvictionCause::Requested);
            });
        }
        cx.check_expiry(id);
        cx.lose_lock(id, LostReason::Taken);

        // Bindings implement their loss listeners with waits, so those must complete first too.
        while let Some(ended) = cx.locks.poll_event() {
            cx.events.push_back(ended);
        }
    }
}

impl Operation for EvictOp {
    fn handle(&mut self, input: OpInput<'_>, exchange: &mut Exchange, cx: &mut OpContext) {
        match input {
            OpInput::Trigger(Trigger::Timeout) if self.resend.is_expired(cx.now) => {
                let error = self.resend.connection_failed(&cx.router.pool);
                cx.finish(exchange, Err(error));
            }
            OpInput::Trigger(trigger) => self.deliver(trigger, exchange, cx),
            OpInput::Reply { reply, .. } => {
                self.lose_own_lock(reply, cx);

                let remaining = match reply {
                    Reply::Evicted { remaining, .. } => Some(remaining.duration()),
                    // The token is stale. An unanswered transmission may have evicted the holder,
                    // which has then released the key.
                    _ => exchange.is_in_doubt().then_some(Duration::ZERO),
                };
                cx.finish(exchange, Ok(CallOutcome::Evicted(remaining)));
            }
            OpInput::Refused(error) | OpInput::Abort(error) => cx.finish(exchange, Err(error)),
            OpInput::Row(_) | OpInput::Confirmation(_) => {}
        }
    }

    fn deadline(&self, exchange: &Exchange, _now: Timestamp) -> Option<Timestamp> {
        self.resend.deadline(exchange)
    }
}
