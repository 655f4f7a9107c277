//! Releases a lock (Clients 8 to 10).
//!
//! The request is resent periodically until any transmission is answered, even if its call is
//! cancelled. If it times out, the [replay log](crate::locks::replay_log) keeps it for a later
//! attempt.
//!
//! The reply `stale` means that the token does not hold the key. Either the lock was lost, or
//! another transmission of the same release was executed first. So `stale` counts as success if
//! another transmission is unanswered. If all of those were sent later, a call first waits briefly
//! for their replies.

use super::cancel::CancelOp;
use crate::delivery::errors;
use crate::delivery::exchange::{Delivery, Exchange, RouteState, Trigger};
use crate::delivery::resend_periodically::ResendPeriodically;
use crate::durations::{REPLAY_WINDOW, RETRANSMIT_TIMEOUT};
use crate::error::{Error, ErrorExt, LostReason};
use crate::io::{CallId, CallOutcome, LockId, OperationId, PoolSlot};
use crate::locks::replay_log::Replay;
use crate::locks::{LockState, TrackedLock};
use crate::ops::operation::{OpContext, OpInput, Operation};
use crate::pool::connection::Transmission;
use crate::time::Timestamp;
use fairlock_protocol::{Key, Opcode, Reply, Request, Tag, Token};

/// Why a grant is released, which decides how the result is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReleaseCause {
    /// The grant need not belong to a held lock of this session.
    Token,
    /// The replay log repeats a release that a node first confirmed at this time.
    Replay(Timestamp),
    /// The replay log repeats a release that no node has confirmed in time.
    Overdue,
    /// The application has released or dropped the lock.
    Lock(LockId),
    /// The lock's scope has ended. The call fails if the lock was lost, not if the release fails.
    Scope(LockId),
}

impl ReleaseCause {
    /// Returns the lock whose state follows the release.
    fn lock(self) -> Option<LockId> {
        match self {
            Self::Lock(id) | Self::Scope(id) => Some(id),
            Self::Token | Self::Replay(_) | Self::Overdue => None,
        }
    }

    fn is_from_replay_log(self) -> bool {
        matches!(self, Self::Replay(_) | Self::Overdue)
    }
}

/// The state machine of a release.
pub(crate) struct ReleaseOp {
    key: Key,
    token: Token,
    cause: ReleaseCause,
    /// The tag that cancels the acquire, if the grant is too recent to be surely replicated.
    cancel_tag: Option<Tag>,
    /// Whether to end the grant's minimum hold as well.
    force: bool,
    resend: ResendPeriodically,
    /// Until when the release waits for the remaining replies after a `stale`, because a later
    /// transmission may have overtaken the answered one.
    stale_deadline: Option<Timestamp>,
    /// Whether a transmission has ended an outranked grant.
    was_outranked: bool,
}

impl ReleaseOp {
    /// Releases a grant that need not belong to a lock of this session. If the application has
    /// asked for this (`call` is set), a lock that has the grant is reported lost.
    pub(crate) fn by_token(
        key: Key,
        token: Token,
        force: bool,
        call: Option<CallId>,
        cx: &mut OpContext,
    ) {
        if call.is_some() {
            cx.lose_own_grant(&key, token);
        }

        let release = ReleaseOp {
            resend: ResendPeriodically::new(cx.now).fail_if_rejected(),
            force,
            ..ReleaseOp::new(key, token, cx.now)
        };
        release.spawn(call, cx);
    }

    /// Repeats a release on a new active node, or after an outage.
    pub(crate) fn replay(
        key: Key,
        token: Token,
        force: bool,
        cancel_tag: Option<Tag>,
        confirmed_at: Option<Timestamp>,
        cx: &mut OpContext,
    ) -> OperationId {
        let release = ReleaseOp {
            cancel_tag,
            cause: confirmed_at.map_or(ReleaseCause::Overdue, ReleaseCause::Replay),
            force,
            ..ReleaseOp::new(key, token, cx.now)
        };
        release.spawn(None, cx)
    }

    /// Releases a lock for a caller. See [`TrackedLock::awaits_release`] for when the call
    /// completes.
    pub(crate) fn explicit(id: LockId, call: CallId, cx: &mut OpContext) {
        cx.check_expiry(id);
        cx.locks.update(id, |lock| lock.release_called = true);

        match cx.locks.state(id) {
            Some(LockState::Released { was_held }) => {
                cx.complete(call, Ok(CallOutcome::confirmed_if(was_held)))
            }
            _ if ReleaseOp::awaits_reply(id, cx) => {
                ReleaseOp::for_lock(id, ReleaseCause::Lock, Some(call), cx)
            }
            _ => {
                ReleaseOp::implicit(id, cx);
                cx.complete(call, Ok(CallOutcome::Stale));
            }
        }
    }

    /// Returns whether a call that releases the lock can and should wait for the server's reply.
    fn awaits_reply(id: LockId, cx: &OpContext) -> bool {
        !cx.router.pool.is_closed() && cx.locks.get(id).is_some_and(TrackedLock::awaits_release)
    }

    /// Releases a lock at the end of its scope, unless the body has released or detached it.
    pub(crate) fn end_scope(id: LockId, call: CallId, cx: &mut OpContext) {
        cx.check_expiry(id);
        // Get the lock's state and loss, unless the body has already released or detached it.
        let unreleased = cx.locks.update(id, |lock| {
            if lock.release_called {
                return None;
            }
            lock.release_called = true;
            Some((lock.state, lock.loss.clone()))
        });

        match unreleased.flatten() {
            Some((LockState::Held | LockState::Lost { .. }, _))
                if ReleaseOp::awaits_reply(id, cx) =>
            {
                ReleaseOp::for_lock(id, ReleaseCause::Scope, Some(call), cx)
            }
            Some((_, Some(loss))) => {
                ReleaseOp::implicit(id, cx);
                cx.complete(call, Err(loss));
            }
            _ => cx.complete(call, Ok(CallOutcome::Done)),
        }
    }

    /// Releases a lock in the background if the server may still hold it.
    pub(crate) fn implicit(id: LockId, cx: &mut OpContext) {
        if cx.router.pool.is_closed() {
            return;
        }
        let Some(lock) = cx.locks.get(id) else {
            return;
        };

        match lock.state {
            LockState::Held => ReleaseOp::for_lock(id, ReleaseCause::Lock, None, cx),
            LockState::Lost {
                needs_release: true,
            } => {
                let release = ReleaseOp {
                    force: lock.needs_force(),
                    ..ReleaseOp::new(lock.key.clone(), lock.token, cx.now)
                };
                release.spawn(None, cx);
                cx.locks.update(id, TrackedLock::skip_release);
            }
            _ => {}
        }
    }

    /// Marks a lock as `Releasing`, stops its renewals and starts its release. `cause` is
    /// [`ReleaseCause::Lock`] or [`ReleaseCause::Scope`].
    fn for_lock(
        id: LockId,
        cause: fn(LockId) -> ReleaseCause,
        call: Option<CallId>,
        cx: &mut OpContext,
    ) {
        cx.log_release(id, "released");

        let release = cx.locks.update(id, |lock| {
            lock.state = LockState::Releasing;
            let is_recent = cx.now < lock.acquired_at + REPLAY_WINDOW;
            ReleaseOp {
                cause: cause(id),
                cancel_tag: if is_recent { lock.cancel_tag } else { None },
                force: lock.needs_force(),
                ..ReleaseOp::new(lock.key.clone(), lock.token, cx.now)
            }
        });

        if let Some(release) = release {
            cx.stop_renewals(id, || {
                Error::invalid_argument("lock was released during renewal")
            });
            release.spawn(call, cx);
        }
    }

    fn new(key: Key, token: Token, now: Timestamp) -> ReleaseOp {
        ReleaseOp {
            key,
            token,
            cause: ReleaseCause::Token,
            cancel_tag: None,
            force: false,
            resend: ResendPeriodically::new(now),
            stale_deadline: None,
            was_outranked: false,
        }
    }

    fn spawn(self, call: Option<CallId>, cx: &mut OpContext) -> OperationId {
        let exchange = cx.new_exchange(call, Opcode::Release, Some(&self.key));
        cx.start(exchange, self)
    }

    fn deliver(&mut self, trigger: Trigger, exchange: &mut Exchange, cx: &mut OpContext) {
        let action = self
            .resend
            .handle(trigger, exchange, &mut cx.router, cx.now);
        match action {
            Delivery::Send(slot) => {
                let tag = cx.tags.allocate();
                let request = Request::Release {
                    key: self.key.as_ref(),
                    token: self.token,
                    force: self.force,
                    tag: Some(tag),
                };
                exchange.send(&request, tag, slot, &mut cx.router, cx.now);
            }
            Delivery::Wait => {}
            Delivery::Fail(error) => self.fail(error, LockState::ReleaseRefused, exchange, cx),
        }
    }

    /// Handles the reply to any transmission. `ok` is false if the token is stale.
    fn handle_reply(
        &mut self,
        ok: bool,
        request: Transmission,
        exchange: &mut Exchange,
        cx: &mut OpContext,
    ) {
        let is_first_reply = self.stale_deadline.is_none();
        let oldest_unanswered = exchange.unanswered().map(|sent| sent.sent_at).min();
        let may_be_overtaken = oldest_unanswered.is_some_and(|at| at > request.sent_at);
        if !ok && exchange.call.is_some() && may_be_overtaken {
            // All unanswered transmissions are later ones, and one of them may have overtaken this
            // one and released the lock. Their replies show whether the lock was lost, so wait for
            // them, for twice as long as this reply took (Clients 9).
            let deadline = cx.now + 2 * (cx.now - request.sent_at);
            let limit = self.resend.started_at() + RETRANSMIT_TIMEOUT;
            self.stale_deadline = Some(deadline.min(limit));
        } else {
            self.complete(ok, exchange, cx);
        }

        // A node can answer every retransmission with `stale`. Skip all but the first of those
        // replies, because each would add another replay of the same release.
        if ok || is_first_reply {
            self.prepare_for_failover(ok, request.connection.slot, cx);
        }
    }

    /// Ends a release that a node has answered: marks its lock, if any, as `Released`, and reports
    /// whether the grant was held until then. `ok` is false if the reply was `stale`.
    fn complete(&self, ok: bool, exchange: &mut Exchange, cx: &mut OpContext) {
        // `stale` counts as success if another transmission is unanswered, because that one may
        // have been executed. A transmission that got a redirect or an error was not.
        let released = ok || exchange.is_in_doubt();

        // If this release was overdue, the application has seen it fail and may call it again. That
        // call will get `stale`, which `maybe_released` keeps from being reported as a loss.
        if self.cause == ReleaseCause::Overdue
            && let Some(id) = cx.locks.find(self.key.as_ref(), self.token)
        {
            cx.locks.update(id, |lock| lock.maybe_released |= released);
        }

        let lock = self.cause.lock();
        let loss = self.reported_loss(cx);
        let was_held = match lock {
            Some(id) => cx.locks.update(id, |lock| lock.on_released(released)),
            None => None,
        };
        let was_held = was_held.unwrap_or(released);

        // The lock was lost, but only this reply has revealed that, so it has not been logged yet.
        if !was_held
            && loss.is_none()
            && let Some(id) = lock
        {
            cx.log_loss(&cx.taken_error(id, &self.key), self.token);
        }

        let result = match self.cause {
            ReleaseCause::Scope(_) if was_held => Ok(CallOutcome::Done),
            ReleaseCause::Scope(id) => Err(loss.unwrap_or_else(|| cx.taken_error(id, &self.key))),
            ReleaseCause::Token if self.was_outranked => Ok(CallOutcome::Outranked),
            _ => Ok(CallOutcome::confirmed_if(was_held)),
        };
        cx.finish(exchange, result);
    }

    /// Returns the loss that was reported before the release, if any. That happens if the lock was
    /// taken, or belongs to a campaign whose client has closed.
    fn reported_loss(&self, cx: &OpContext) -> Option<Error> {
        cx.locks.get(self.cause.lock()?)?.loss.clone()
    }

    /// Guards against a failover that loses the release or the grant, after the node at `slot` has
    /// replied.
    ///
    /// The release may not be replicated yet, so it is recorded in the replay log. If the grant
    /// itself may have been lost, its acquire is cancelled too.
    fn prepare_for_failover(&self, ok: bool, slot: PoolSlot, cx: &mut OpContext) {
        if !cx.router.pool.can_fail_over() {
            return;
        }

        let confirmed_at = match self.cause {
            ReleaseCause::Replay(confirmed_at) => confirmed_at,
            _ => cx.now,
        };
        cx.replay
            .record_confirmed(self.to_replay(), &cx.router.pool[slot], confirmed_at);

        // `stale` after a resend may come from a new active node that never received the grant.
        // That node may still have the acquire in its queue and grant it again, so cancel it.
        let was_resent = self.cause.is_from_replay_log() || self.resend.attempts() > 1;
        if !ok
            && was_resent
            && let Some(tag) = self.cancel_tag
        {
            CancelOp::replay(self.key.clone(), tag, Some(confirmed_at), cx);
        }
    }

    fn to_replay(&self) -> Replay {
        Replay::Release {
            key: self.key.clone(),
            token: self.token,
            force: self.force,
            cancel_tag: self.cancel_tag,
        }
    }

    /// Ends a release that no node has confirmed in time, and keeps it for a later attempt.
    fn time_out(&self, exchange: &mut Exchange, cx: &mut OpContext) {
        cx.replay.record_overdue(self.to_replay());
        if self.cause.is_from_replay_log() {
            // End silently, or a long outage would log the same failure again and again.
            cx.finish(exchange, Ok(CallOutcome::Done));
            return;
        }

        let pool = &cx.router.pool;
        // A release by token that was never sent has certainly had no effect.
        let error = if self.cause.lock().is_none() && self.resend.attempts() == 0 {
            self.resend.connection_failed(pool)
        } else {
            let since = self.resend.started_at();
            errors::release_unconfirmed(&self.key, pool, since, RETRANSMIT_TIMEOUT)
        };
        self.fail(error, LockState::ReleaseUnconfirmed, exchange, cx);
    }

    /// Ends a release that has failed, and leaves its lock, if any, in `state`.
    fn fail(&self, error: Error, state: LockState, exchange: &mut Exchange, cx: &mut OpContext) {
        if exchange.call.is_none() || self.cause.lock().is_some() {
            cx.warn_of_failure("release_failed", self.cause.lock(), &self.key, &error);
        }

        if let Some(id) = self.cause.lock() {
            // Only an unanswered transmission can have released the lock.
            cx.locks.update(id, |lock| {
                lock.state = state;
                lock.maybe_released |= exchange.is_in_doubt();
            });
        }

        let loss = self.reported_loss(cx);
        // A scope fails only if its lock was lost (Scopes 3). For a lock that was taken, the result
        // is known to be `Stale` without a reply.
        let was_taken = loss.as_ref().and_then(Error::lost_reason) == Some(LostReason::Taken);
        let result = match self.cause {
            ReleaseCause::Scope(_) => loss.map_or(Ok(CallOutcome::Done), Err),
            _ if was_taken => Ok(CallOutcome::Stale),
            _ => Err(error),
        };
        cx.finish(exchange, result);
    }
}

impl Operation for ReleaseOp {
    fn handle(&mut self, input: OpInput<'_>, exchange: &mut Exchange, cx: &mut OpContext) {
        match input {
            OpInput::Trigger(_) if self.stale_deadline.is_some() => {
                // Any trigger ends the wait for the remaining replies. `complete` decides whether
                // the `stale` still counts as success.
                let ok = false;
                self.complete(ok, exchange, cx);
            }
            OpInput::Trigger(Trigger::Timeout) if self.resend.is_expired(cx.now) => {
                self.time_out(exchange, cx)
            }
            OpInput::Trigger(trigger) => self.deliver(trigger, exchange, cx),
            OpInput::Reply { reply, request, .. } => {
                let ok = matches!(reply, Reply::Released { ok: true, .. });
                if let Reply::Released { outranked, .. } = reply {
                    self.was_outranked |= outranked;
                }
                self.handle_reply(ok, request, exchange, cx);
            }
            OpInput::Refused(error) => self.fail(error, LockState::ReleaseRefused, exchange, cx),
            OpInput::Abort(error) => {
                // Only the call ends. The release continues in the background.
                if let Some(call) = exchange.call.take() {
                    cx.complete(call, Err(error));
                }
            }
            OpInput::Row(_) | OpInput::Confirmation(_) => {}
        }

        // If this was the release of a late grant, another duplicate may start a new one.
        if exchange.state == RouteState::Finished {
            cx.late_grants.finish_release(self.token);
        }
    }

    fn deadline(&self, exchange: &Exchange, _now: Timestamp) -> Option<Timestamp> {
        self.stale_deadline
            .or_else(|| self.resend.deadline(exchange))
    }

    fn lock(&self) -> Option<LockId> {
        self.cause.lock()
    }
}
