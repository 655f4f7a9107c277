//! Cancels on the server an acquire or observation that the client has given up. A cancel always
//! runs in the background.

use crate::delivery::exchange::{Delivery, Exchange, Trigger};
use crate::delivery::resend_periodically::ResendPeriodically;
use crate::io::{CallOutcome, OperationId};
use crate::locks::replay_log::Replay;
use crate::ops::operation::{OpContext, OpInput, Operation};
use crate::pool::connection::Transmission;
use crate::time::Timestamp;
use fairlock_protocol::{Key, Opcode, Request, Tag};

/// The state machine of a cancellation.
pub(crate) struct CancelOp {
    key: Key,
    /// The tag of the request to cancel. For an acquire, its attempt number is above those of all
    /// attempts that were sent.
    tag: Tag,
    /// The transmission of the request to cancel, if it has no other in doubt. The cancel is first
    /// sent with the same connection and tag, so that it arrives after the request.
    in_flight: Option<Transmission>,
    /// When a node first confirmed this cancel, or the release that caused it, if one has.
    confirmed_at: Option<Timestamp>,
    resend: ResendPeriodically,
}

impl CancelOp {
    pub(super) fn start(key: Key, tag: Tag, in_flight: Option<Transmission>, cx: &mut OpContext) {
        let cancel = CancelOp {
            in_flight,
            ..CancelOp::new(key, tag, cx.now)
        };
        cancel.spawn(cx);
    }

    /// Cancels a request on a new active node or after an outage, and returns the operation. If an
    /// operation already uses `tag`, returns that operation instead.
    pub(crate) fn replay(
        key: Key,
        tag: Tag,
        confirmed_at: Option<Timestamp>,
        cx: &mut OpContext,
    ) -> OperationId {
        let cancel = CancelOp {
            confirmed_at,
            ..CancelOp::new(key, tag, cx.now)
        };
        match cx.router.tag_owner(tag) {
            Some(in_progress) => in_progress,
            None => cancel.spawn(cx),
        }
    }

    fn new(key: Key, tag: Tag, now: Timestamp) -> CancelOp {
        CancelOp {
            key,
            tag,
            in_flight: None,
            confirmed_at: None,
            resend: ResendPeriodically::new(now),
        }
    }

    fn spawn(self, cx: &mut OpContext) -> OperationId {
        let mut exchange = cx.new_exchange(None, Opcode::Cancel, Some(&self.key));
        exchange.reserve_tag(self.tag, &mut cx.router);
        cx.start(exchange, self)
    }

    fn deliver(&mut self, trigger: Trigger, exchange: &mut Exchange, cx: &mut OpContext) {
        let (tag, action) = match self.in_flight.take() {
            Some(sent) => (sent.tag, self.resend.send_on(sent.connection.slot)),
            None => {
                let action = self
                    .resend
                    .handle(trigger, exchange, &mut cx.router, cx.now);
                (self.tag, action)
            }
        };

        match action {
            Delivery::Send(slot) => {
                let request = Request::Cancel {
                    key: self.key.as_ref(),
                    tag,
                };
                exchange.send(&request, tag, slot, &mut cx.router, cx.now);
            }
            Delivery::Wait => {}
            Delivery::Fail(error) => cx.finish(exchange, Err(error)),
        }
    }
}

impl Operation for CancelOp {
    fn handle(&mut self, input: OpInput<'_>, exchange: &mut Exchange, cx: &mut OpContext) {
        match input {
            OpInput::Trigger(Trigger::Timeout) if self.resend.is_expired(cx.now) => {
                // Keep the cancel, so that it is sent again when the outage ends.
                cx.replay.record_overdue(Replay::Cancel {
                    key: self.key.clone(),
                    tag: self.tag,
                });
                cx.finish(exchange, Ok(CallOutcome::Done));
            }
            OpInput::Trigger(trigger) => self.deliver(trigger, exchange, cx),
            OpInput::Reply { request, .. } => {
                cx.finish(exchange, Ok(CallOutcome::Done));

                // The node may fail before it has replicated the cancel, so record it for a replay.
                let pool = &cx.router.pool;
                if pool.can_fail_over() {
                    let replay = Replay::Cancel {
                        key: self.key.clone(),
                        tag: request.tag,
                    };
                    let confirmed_at = self.confirmed_at.unwrap_or(cx.now);
                    cx.replay.record_confirmed(
                        replay,
                        &pool[request.connection.slot],
                        confirmed_at,
                    );
                }
            }
            OpInput::Refused(error) => cx.finish(exchange, Err(error)),
            OpInput::Abort(_) | OpInput::Row(_) | OpInput::Confirmation(_) => {}
        }
    }

    fn deadline(&self, exchange: &Exchange, _now: Timestamp) -> Option<Timestamp> {
        self.resend.deadline(exchange)
    }
}
