//! Renews a lease: on request, for keep-alive, or to confirm a delayed grant. A renewal also
//! turns `release_after_disconnect` off when a lock is detached.

use crate::client::log::LogLevel;
use crate::client::session::exchange::{Action, Exchange, Trigger};
use crate::client::session::lease::Lease;
use crate::client::session::locks::LockState;
use crate::client::session::operation::{Context, Input, Operation};
use crate::client::session::retransmit::Retransmit;
use crate::client::session::time::{MILLISECOND, Micros, micros};
use crate::client::session::types::{AcquireOptions, CallId, LockId, OperationId, Outcome};
use crate::error::{Error, LostReason};
use crate::protocol::{Key, Millis, Opcode, Reply, Request, Token};

/// Keeps a very short lease from flooding an unresponsive server with retransmissions.
const MIN_INTERVAL: Micros = 25 * MILLISECOND;

#[derive(Clone, Copy)]
enum Target {
    /// A grant that need not belong to this session.
    Token,
    /// A lock of this session. The renewal is stopped when the lock is lost or released.
    Lock(LockId),
    /// The unconfirmed grant of this acquire, which stops the renewal when it gives up.
    Acquire(OperationId),
    /// A detached grant. Like a release, the request continues while the client closes.
    Detached,
}

pub(crate) struct Renew {
    key: Key,
    token: Token,
    lease: Millis,
    release_after_disconnect: Option<Millis>,
    target: Target,
    refusal_logged: bool,
    retransmit: Retransmit,
}

impl Renew {
    pub(crate) fn by_token(key: Key, token: Token, lease: Millis, call: CallId, cx: &mut Context) {
        let retransmit = Retransmit::new(cx.now).fail_if_rejected();
        Renew {
            key,
            token,
            lease,
            release_after_disconnect: None,
            target: Target::Token,
            refusal_logged: false,
            retransmit,
        }
        .spawn(Some(call), cx);
    }

    /// Renews a grant and reports the result to `acquire` as an [`Input::Confirmation`].
    pub(super) fn confirm(
        key: Key,
        token: Token,
        options: &AcquireOptions,
        acquire: OperationId,
        cx: &mut Context,
    ) -> OperationId {
        let lease = options.lease;
        let retransmit = Retransmit::every(interval(lease), cx.now);
        Renew {
            key,
            token,
            lease,
            release_after_disconnect: options.release_after_disconnect,
            target: Target::Acquire(acquire),
            refusal_logged: false,
            retransmit,
        }
        .spawn(None, cx)
    }

    /// Renews a lock, by default for its current lease. Fails `call` if the lock is not held.
    pub(crate) fn for_lock(
        id: LockId,
        lease: Option<Millis>,
        call: Option<CallId>,
        cx: &mut Context,
    ) {
        cx.check_expiry(id);
        let Some(lock) = cx.locks.get(id).filter(|lock| lock.is_held(cx.now)) else {
            if let Some(call) = call {
                cx.complete(call, Err(not_held(cx.locks.state(id))));
            }
            return;
        };
        let lease = lease.unwrap_or(lock.lease.length);
        let renew = Renew {
            key: lock.key.clone(),
            token: lock.token,
            lease,
            release_after_disconnect: lock.release_after_disconnect,
            target: Target::Lock(id),
            refusal_logged: false,
            // Even a longer lease must be confirmed before the current one expires.
            retransmit: Retransmit::every(interval(lease.min(lock.lease.length)), cx.now),
        };
        let renewal = renew.spawn(call, cx);
        cx.locks.update(id, |lock| lock.renewals.insert(renewal));
    }

    /// Turns `release_after_disconnect` off for a held lock that is being detached.
    pub(crate) fn for_detach(id: LockId, cx: &mut Context) {
        if let Some(lock) = cx.locks.get(id)
            && lock.is_held(cx.now)
            && lock.release_after_disconnect.is_some()
        {
            let renew = Renew {
                key: lock.key.clone(),
                token: lock.token,
                lease: Millis(1),
                release_after_disconnect: Some(Millis(0)),
                target: Target::Detached,
                refusal_logged: false,
                retransmit: Retransmit::new(cx.now),
            };
            renew.spawn(None, cx);
        }
    }

    fn spawn(self, call: Option<CallId>, cx: &mut Context) -> OperationId {
        let exchange = cx.new_exchange(call, Opcode::Renew, Some(&self.key));
        cx.start(exchange, self)
    }

    fn deliver(&mut self, trigger: Trigger, exchange: &mut Exchange, cx: &mut Context) {
        match self
            .retransmit
            .handle(trigger, exchange, &mut cx.router, cx.now)
        {
            Action::Send(slot) => {
                let tag = cx.router.pool.next_tag();
                let request = Request::Renew {
                    key: self.key.as_ref(),
                    token: self.token,
                    lease: self.lease,
                    release_after_disconnect: self.release_after_disconnect,
                    tag: Some(tag),
                };
                exchange.send(&request, tag, slot, &mut cx.router, cx.now);
            }
            Action::Wait => {}
            Action::Fail(error) => self.finish(Err(error), exchange, cx),
        }
    }

    /// `renewed` is `None` if the token is stale.
    fn handle_reply(&mut self, renewed: Option<Lease>, exchange: &mut Exchange, cx: &mut Context) {
        match (self.target, renewed) {
            (Target::Token | Target::Detached, _) => {
                self.finish(Ok(Outcome::confirmed_if(renewed.is_some())), exchange, cx)
            }
            (Target::Lock(id), Some(lease)) => {
                self.finish(Ok(Outcome::Done), exchange, cx);
                cx.locks.update(id, |lock| lock.lease.extend(lease));
                cx.check_expiry(id);
            }
            (Target::Lock(id), None) => {
                self.finish(Err(Error::lost(LostReason::Taken)), exchange, cx);
                cx.lose_lock(id, LostReason::Taken);
            }
            // The reply took so long that the caller would get a lock that is already lost.
            (Target::Acquire(_), Some(lease)) if cx.now >= lease.lost_at() => {
                self.deliver(Trigger::Ready, exchange, cx)
            }
            (Target::Acquire(acquire), _) => {
                self.finish(Ok(Outcome::Done), exchange, cx);
                cx.dispatch(acquire, Input::Confirmation(renewed));
            }
        }
    }

    fn finish(&self, result: Result<Outcome, Error>, exchange: &mut Exchange, cx: &mut Context) {
        if let Target::Lock(id) = self.target {
            cx.locks
                .update(id, |lock| lock.renewals.remove(&exchange.id));
        }
        cx.finish(exchange, result);
    }
}

impl Operation for Renew {
    fn handle(&mut self, input: Input<'_>, exchange: &mut Exchange, cx: &mut Context) {
        match input {
            Input::Trigger(Trigger::Timeout) if self.retransmit.is_expired(cx.now) => {
                let error = self.retransmit.connection_failed(&cx.router.pool);
                if let Target::Detached = self.target {
                    let message = format!("cannot turn off release_after_disconnect: {error}");
                    cx.log(LogLevel::Warn, "detach_failed", &self.key, message);
                }
                self.finish(Err(error), exchange, cx);
            }
            Input::Trigger(trigger) => self.deliver(trigger, exchange, cx),
            // The lock does not exist yet, so the disconnect did not start its verification.
            Input::Reply { request, .. }
                if matches!(self.target, Target::Acquire(_))
                    && self.release_after_disconnect.is_some()
                    && cx.router.pool.predates_disconnect(request.tag) =>
            {
                self.deliver(Trigger::Ready, exchange, cx)
            }
            Input::Reply { reply, request, .. } => {
                let ok = matches!(reply, Reply::Renewed { ok: true, .. });
                let lease = Lease {
                    start: request.sent_at,
                    length: self.lease,
                };
                self.handle_reply(ok.then_some(lease), exchange, cx);
            }
            // A background renewal continues, since the next transmission may succeed.
            Input::Refused(error) if exchange.call.is_none() => {
                if !std::mem::replace(&mut self.refusal_logged, true) {
                    let message = format!("renewal failed, retrying: {error}");
                    cx.log(LogLevel::Warn, "renew_failed", &self.key, message);
                }
            }
            Input::Abort(_) if matches!(self.target, Target::Detached) => {}
            Input::Refused(error) | Input::Abort(error) => self.finish(Err(error), exchange, cx),
            Input::Row(_) | Input::Confirmation(_) => {}
        }
    }

    fn deadline(&self, exchange: &Exchange, _now: Micros) -> Option<Micros> {
        self.retransmit.deadline(exchange)
    }
}

/// Returns the retransmission interval for renewing `lease`.
pub(super) fn interval(lease: Millis) -> Micros {
    (micros(lease) / 12).max(MIN_INTERVAL)
}

fn not_held(state: Option<LockState>) -> Error {
    match state {
        Some(LockState::Lost { reason, .. }) => Error::lost(reason),
        Some(LockState::Released { was_held: false }) => Error::lost(LostReason::Taken),
        _ => Error::invalid_argument("cannot renew a released lock"),
    }
}
