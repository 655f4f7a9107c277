//! Checks that the active node still has a grant. Always runs in the background.
//!
//! The request is a renewal for the shortest lease. A renewal never shortens a lease, so this one
//! changes nothing, and unlike an inspection it needs no further permission.

use crate::client::session::exchange::{Action, Exchange};
use crate::client::session::operation::{Context, Input, Operation};
use crate::client::session::retransmit::Retransmit;
use crate::client::session::time::{Micros, SECOND};
use crate::client::session::types::{LockId, Outcome};
use crate::error::LostReason;
use crate::protocol::{Key, Millis, Opcode, Reply, Request, Token};

const RETRANSMIT_INTERVAL: Micros = SECOND;

pub(crate) struct Verify {
    lock: LockId,
    key: Key,
    token: Token,
    retransmit: Retransmit,
}

impl Verify {
    /// Verifies a held lock, unless a request in flight will have the same effect.
    pub(crate) fn start(id: LockId, cx: &mut Context) {
        let Some(lock) = cx.locks.get(id).filter(|lock| {
            lock.is_held(cx.now) && lock.renewals.is_empty() && lock.verification.is_none()
        }) else {
            return;
        };
        let verify = Verify {
            lock: id,
            key: lock.key.clone(),
            token: lock.token,
            retransmit: Retransmit::every(RETRANSMIT_INTERVAL, cx.now),
        };
        let exchange = cx.new_exchange(None, Opcode::Renew, Some(&verify.key));
        cx.locks
            .update(id, |lock| lock.verification = Some(exchange.id));
        cx.start(exchange, verify);
    }

    fn finish(&self, exchange: &mut Exchange, cx: &mut Context) {
        cx.locks.update(self.lock, |lock| lock.verification = None);
        cx.finish(exchange, Ok(Outcome::Done));
    }
}

impl Operation for Verify {
    fn handle(&mut self, input: Input<'_>, exchange: &mut Exchange, cx: &mut Context) {
        match input {
            Input::Trigger(trigger) => {
                let router = &mut cx.router;
                if let Action::Send(slot) =
                    self.retransmit.handle(trigger, exchange, router, cx.now)
                {
                    let tag = router.pool.next_tag();
                    let request = Request::Renew {
                        key: self.key.as_ref(),
                        token: self.token,
                        lease: Millis(1),
                        tag: Some(tag),
                    };
                    exchange.send(&request, tag, slot, router, cx.now);
                }
            }
            Input::Reply { reply, .. } => {
                self.finish(exchange, cx);
                if matches!(reply, Reply::Renewed { ok: false, .. }) {
                    cx.check_expiry(self.lock);
                    cx.lose_lock(self.lock, LostReason::Taken);
                }
            }
            Input::Refused(_) | Input::Abort(_) => self.finish(exchange, cx),
            Input::Row(_) | Input::Confirmation(_) => {}
        }
    }

    fn deadline(&self, exchange: &Exchange, _now: Micros) -> Option<Micros> {
        self.retransmit.deadline(exchange)
    }
}
