//! Sends renewals, which serve four purposes:
//!
//! - To extend a lease, on request or automatically.
//! - To *confirm* a grant that has arrived with part of its lease used up, before the acquire
//!   returns it (Leases 8).
//! - To turn `release_after_disconnect` off when a lock is detached.
//! - To *verify* a held lock, that is, to check that the active node still has its grant
//!   (Clients 15).
//!
//! A verification is a renewal because an inspection would need a further permission. If the lock
//! has never been renewed, it requests the shortest lease, which changes nothing. Otherwise it
//! requests the time that the client counts on, because a failure may have lost an earlier renewal.
//!
//! A verification also enables `release_after_disconnect` on a new active node, and its success
//! shows that the node is not running the timer of that option.

use crate::delivery::exchange::{Delivery, Exchange, Trigger};
use crate::delivery::resend_periodically::ResendPeriodically;
use crate::durations::{MIN_RENEW_INTERVAL, VERIFY_INTERVAL};
use crate::error::{Error, ErrorExt, ErrorKind, LostReason};
use crate::io::{AcquireRequest, CallId, CallOutcome, LockId, OperationId};
use crate::locks::lease::Lease;
use crate::locks::{LockState, TrackedLock};
use crate::ops::operation::{OpContext, OpInput, Operation};
use crate::pool::connection::Transmission;
use crate::time::{Micros, Timestamp, micros};
use fairlock_protocol::{ErrorCode, Key, Millis, Opcode, Reply, Request, Token};

/// The shortest lease. Renewing a grant for it does not change its expiry.
const MIN_LEASE: Millis = Millis(1);
/// The value of `release_after_disconnect` that turns the option off.
const DISCONNECT_TIMER_OFF: Millis = Millis(0);
/// How often an unanswered renewal is sent in the course of one lease.
const TRANSMISSIONS_PER_LEASE: u64 = 12;

/// What a renewal is for, which decides how its result is handled.
#[derive(Clone, Copy)]
enum RenewTarget {
    /// A grant that need not belong to this session.
    Token,
    /// A lock of this session. The renewal is stopped when the lock is lost or released.
    Lock(LockId),
    /// The unconfirmed grant of this acquire, which stops the renewal when it gives up.
    Acquire(OperationId),
    /// A detached grant. Like a release, the request continues while the client closes.
    Detached,
    /// A lock to verify.
    Verification { lock: LockId, cause: VerifyCause },
}

/// Why a lock is verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum VerifyCause {
    /// A node has reported that the grant ended.
    Notification,
    /// A connection has broken or been restored, or the active node has changed.
    ConnectionChange,
}

/// The state machine of a renewal or a verification.
pub(crate) struct RenewOp {
    key: Key,
    token: Token,
    lease: Millis,
    release_after_disconnect: Option<Millis>,
    target: RenewTarget,
    refusal_logged: bool,
    /// Whether a node has refused the lease of a verification as too long, as after `max_lease` was
    /// lowered. Later transmissions then request [`MIN_LEASE`].
    restore_refused: bool,
    resend: ResendPeriodically,
}

impl RenewOp {
    /// Renews a grant that need not belong to a lock of this session.
    pub(crate) fn by_token(
        key: Key,
        token: Token,
        lease: Millis,
        call: CallId,
        cx: &mut OpContext,
    ) {
        let resend = ResendPeriodically::new(cx.now).fail_if_rejected();
        let renew = RenewOp {
            key,
            token,
            lease,
            release_after_disconnect: None,
            target: RenewTarget::Token,
            refusal_logged: false,
            restore_refused: false,
            resend,
        };
        renew.spawn(Some(call), cx);
    }

    /// Renews a grant and reports the result to `acquire` as an [`OpInput::Confirmation`].
    pub(super) fn confirm(
        key: Key,
        token: Token,
        options: &AcquireRequest,
        acquire: OperationId,
        cx: &mut OpContext,
    ) -> OperationId {
        let lease = options.lease;
        let resend = ResendPeriodically::every(retransmit_interval(lease), cx.now);
        let renew = RenewOp {
            key,
            token,
            lease,
            release_after_disconnect: options.release_after_disconnect,
            target: RenewTarget::Acquire(acquire),
            refusal_logged: false,
            restore_refused: false,
            resend,
        };
        renew.spawn(None, cx)
    }

    /// Renews a lock, by default for the lease of its acquire. `call` is `None` for an automatic
    /// renewal.
    ///
    /// If the lease has run out, this reports the loss instead. It fails `call` if the lock is not
    /// held.
    pub(crate) fn for_lock(
        id: LockId,
        lease: Option<Millis>,
        call: Option<CallId>,
        cx: &mut OpContext,
    ) {
        cx.check_expiry(id);

        // A campaign stays held after its client has closed and reported a loss. Its automatic
        // renewal continues until it resigns, but a call to renew it fails.
        let may_renew =
            |lock: &&TrackedLock| lock.is_held(cx.now) && (call.is_none() || lock.loss.is_none());
        let Some(lock) = cx.locks.get(id).filter(may_renew) else {
            if let Some(call) = call {
                cx.complete(call, Err(not_held(cx.locks.get(id))));
            }
            return;
        };

        let lease = lease.unwrap_or(lock.lease.length());
        // Even a longer lease must be confirmed before the current one expires, so the shorter of
        // the two sets the pace of the retransmissions.
        let period = retransmit_interval(lease.min(lock.lease.shortest_length()));

        // An outage of half the lease can begin while this renewal is queued behind its batch. It
        // then ends after the last regular retransmission, half a period before the loss.
        let urgent_at = lock.lease.lost_at() - period / 2;
        let resend = ResendPeriodically::every(period, cx.now).urgent_from(urgent_at);

        let renew = RenewOp::new(lock, lease, RenewTarget::Lock(id), resend);
        let renewal = renew.spawn(call, cx);
        cx.locks.update(id, |lock| lock.renewals.insert(renewal));
    }

    /// Turns `release_after_disconnect` off for a held lock that is being detached.
    pub(crate) fn for_detach(id: LockId, cx: &mut OpContext) {
        if let Some(lock) = cx.locks.get(id)
            && lock.is_held(cx.now)
            && lock.release_after_disconnect.is_some()
        {
            let resend = ResendPeriodically::new(cx.now);
            let mut renew = RenewOp::new(lock, MIN_LEASE, RenewTarget::Detached, resend);
            renew.release_after_disconnect = Some(DISCONNECT_TIMER_OFF);
            renew.spawn(None, cx);
        }
    }

    /// Verifies a lock if it is held. This replaces any verification in flight, whose reply may
    /// predate the event that `cause` describes.
    pub(crate) fn verify(id: LockId, cause: VerifyCause, cx: &mut OpContext) {
        let Some(lock) = cx.locks.get(id).filter(|lock| lock.is_held(cx.now)) else {
            return;
        };

        // A disconnected lock is lost unless it is verified within `delay`, so retransmit at least
        // as often as for a lease of that length. Without a connection, each retransmission also
        // makes the pool reconnect early.
        let period = match lock.release_after_disconnect {
            Some(delay) if lock.disconnected_at.is_some() => {
                retransmit_interval(delay).min(VERIFY_INTERVAL)
            }
            _ => VERIFY_INTERVAL,
        };
        let resend = ResendPeriodically::every(period, cx.now);
        let target = RenewTarget::Verification { lock: id, cause };
        let renew = RenewOp::new(lock, MIN_LEASE, target, resend);

        if let Some(previous) = lock.verification {
            cx.terminate(previous, Error::cancelled());
        }
        let verification = Some(renew.spawn(None, cx));
        cx.locks.update(id, |lock| lock.verification = verification);
    }

    fn new(
        lock: &TrackedLock,
        lease: Millis,
        target: RenewTarget,
        resend: ResendPeriodically,
    ) -> RenewOp {
        RenewOp {
            key: lock.key.clone(),
            token: lock.token,
            lease,
            release_after_disconnect: lock.release_after_disconnect,
            target,
            refusal_logged: false,
            restore_refused: false,
            resend,
        }
    }

    fn spawn(self, call: Option<CallId>, cx: &mut OpContext) -> OperationId {
        let exchange = cx.new_exchange(call, Opcode::Renew, Some(&self.key));
        cx.start(exchange, self)
    }

    fn deliver(&mut self, trigger: Trigger, exchange: &mut Exchange, cx: &mut OpContext) {
        let action = self
            .resend
            .handle(trigger, exchange, &mut cx.router, cx.now);
        match action {
            Delivery::Send(slot) => {
                let tag = cx.tags.allocate();
                let request = Request::Renew {
                    key: self.key.as_ref(),
                    token: self.token,
                    lease: self.lease_to_send(cx),
                    release_after_disconnect: self.release_after_disconnect,
                    tag: Some(tag),
                };
                exchange.send(&request, tag, slot, &mut cx.router, cx.now);
            }
            Delivery::Wait => {}
            Delivery::Fail(error) => self.finish(Err(error), exchange, cx),
        }
    }

    /// Returns the lease to request. A verification asks for enough to restore the lock's earlier
    /// renewals, unless a node has refused that.
    fn lease_to_send(&self, cx: &OpContext) -> Millis {
        match self.target {
            RenewTarget::Verification { lock, .. } if !self.restore_refused => {
                let lock = cx.locks.get(lock);
                let lease = lock.and_then(|lock| lock.lease_to_restore(cx.now));
                self.lease.max(lease.unwrap_or_default())
            }
            _ => self.lease,
        }
    }

    /// Applies the server's result. `renewed` is `None` if the token is stale.
    fn handle_reply(
        &mut self,
        renewed: Option<Lease>,
        exchange: &mut Exchange,
        cx: &mut OpContext,
    ) {
        match (self.target, renewed) {
            (RenewTarget::Token | RenewTarget::Detached, _) => {
                let outcome = CallOutcome::confirmed_if(renewed.is_some());
                self.finish(Ok(outcome), exchange, cx);
            }
            (RenewTarget::Lock(id), Some(lease)) => {
                self.finish(Ok(CallOutcome::Done), exchange, cx);
                cx.locks.update(id, |lock| lock.on_renewed(lease));
                cx.check_expiry(id);
            }
            (RenewTarget::Lock(id), None) => {
                let error = cx.taken_error(id, &self.key);
                self.finish(Err(error), exchange, cx);
                cx.lose_lock(id, LostReason::Taken);
            }
            (RenewTarget::Verification { lock, .. }, _) => {
                self.finish(Ok(CallOutcome::Done), exchange, cx);
                cx.check_expiry(lock);
                if renewed.is_some() {
                    // End the countdown of `release_after_disconnect`. A disconnect that starts it
                    // also replaces the verification, so this request was sent after the latest
                    // such disconnect. The same goes for the notification of an eviction, which a
                    // failure must then have undone.
                    cx.locks.update(lock, |lock| {
                        lock.disconnected_at = None;
                        lock.eviction = None;
                    });
                } else {
                    cx.lose_lock(lock, LostReason::Taken);
                }
            }
            // The reply took so long that the caller would get a lock that is already lost, so
            // renew the grant again.
            (RenewTarget::Acquire(_), Some(lease)) if cx.now >= lease.lost_at() => {
                self.deliver(Trigger::Ready, exchange, cx)
            }
            (RenewTarget::Acquire(acquire), _) => {
                self.finish(Ok(CallOutcome::Done), exchange, cx);
                cx.dispatch(acquire, OpInput::Confirmation(renewed));
            }
        }
    }

    /// Handles an error reply. A call fails at once, while a background renewal normally stays in
    /// flight and is retransmitted.
    fn handle_refusal(&mut self, error: Error, exchange: &mut Exchange, cx: &mut OpContext) {
        let code = ErrorCode::Denied;
        let denied = *error.kind() == ErrorKind::Refused { code };
        let is_disconnected = |lock: &TrackedLock| lock.disconnected_at.is_some();

        match self.target {
            // The user has lost its permission, so no verification can succeed. Believe the
            // notification that the grant has ended (Clients 15).
            RenewTarget::Verification {
                lock,
                cause: VerifyCause::Notification,
            } if denied => {
                self.finish(Err(error), exchange, cx);
                cx.lose_lock(lock, LostReason::Taken);
            }
            RenewTarget::Verification { lock, .. } => {
                if *error.kind() == ErrorKind::InvalidArgument && !self.restore_refused {
                    self.stop_restoring(lock, &error, cx);
                }

                // Keep retransmitting, because the next transmission may succeed. Give up only
                // after `denied`, and not even then for a disconnected lock, which is lost unless a
                // verification succeeds.
                if denied && !cx.locks.get(lock).is_some_and(is_disconnected) {
                    self.finish(Err(error), exchange, cx);
                }
            }
            _ if exchange.call.is_some() => self.finish(Err(error), exchange, cx),
            // A background renewal continues, since the next transmission may succeed.
            _ => {
                if !self.refusal_logged {
                    self.refusal_logged = true;
                    let message = format!("renewal failed, retrying: {error}");
                    cx.warn_of_failure("renew_failed", self.lock(), &self.key, message);
                }
            }
        }
    }

    /// Stops a verification from restoring the lock's renewals, because a node has refused their
    /// lease. The node may lack those renewals, so the lock relies only on leases of the acquire's
    /// length.
    fn stop_restoring(&mut self, id: LockId, error: &Error, cx: &mut OpContext) {
        self.restore_refused = true;
        cx.locks.update(id, |lock| lock.lease.drop_extensions());

        let message = format!("cannot restore a renewal: {error}");
        cx.warn_of_failure("renew_failed", self.lock(), &self.key, message);
    }

    /// Returns whether `request` confirms a grant for an acquire, and was sent before a disconnect
    /// that may have started the timer of `release_after_disconnect`.
    ///
    /// Its reply does not show that the timer has stopped, so the renewal must be sent again. A
    /// disconnect normally starts a verification for that purpose, but this grant has no lock yet.
    fn confirmation_predates_disconnect(&self, request: Transmission, cx: &OpContext) -> bool {
        matches!(self.target, RenewTarget::Acquire(_))
            && self.release_after_disconnect.is_some()
            && cx.tags.predates_disconnect(request.tag)
    }

    /// Returns whether `request` verifies or confirms a grant at a node that the client has since
    /// left. Its success proves nothing, because the new node may lack the grant.
    fn has_checked_former_node(&self, request: Transmission, cx: &OpContext) -> bool {
        let is_check = matches!(
            self.target,
            RenewTarget::Verification { .. } | RenewTarget::Acquire(_)
        );
        is_check && cx.router.pool.has_left(request.connection.slot)
    }

    /// Removes the renewal from its lock, if it has one, and ends the operation.
    fn finish(
        &self,
        result: Result<CallOutcome, Error>,
        exchange: &mut Exchange,
        cx: &mut OpContext,
    ) {
        if let Some(id) = self.lock() {
            cx.locks.update(id, |lock| {
                lock.renewals.remove(&exchange.id);
                if lock.verification == Some(exchange.id) {
                    lock.verification = None;
                }
            });
        }
        cx.finish(exchange, result);
    }
}

impl Operation for RenewOp {
    fn handle(&mut self, input: OpInput<'_>, exchange: &mut Exchange, cx: &mut OpContext) {
        match input {
            OpInput::Trigger(Trigger::Timeout) if self.resend.is_expired(cx.now) => {
                let error = self.resend.connection_failed(&cx.router.pool);
                if let RenewTarget::Detached = self.target {
                    let message = format!("cannot turn off release_after_disconnect: {error}");
                    cx.warn_of_failure("detach_failed", None, &self.key, message);
                }
                self.finish(Err(error), exchange, cx);
            }
            OpInput::Trigger(trigger) => self.deliver(trigger, exchange, cx),
            OpInput::Reply { request, .. }
                if self.confirmation_predates_disconnect(request, cx) =>
            {
                self.deliver(Trigger::Ready, exchange, cx)
            }
            OpInput::Reply {
                reply: Reply::Renewed { ok: true, .. },
                request,
                current,
            } if self.has_checked_former_node(request, cx) => {
                // Ask the new node, unless a later transmission is already in flight.
                if current {
                    self.deliver(Trigger::Ready, exchange, cx);
                }
            }
            OpInput::Reply { reply, request, .. } => {
                let ok = matches!(reply, Reply::Renewed { ok: true, .. });
                let lease = Lease {
                    start: request.sent_at,
                    length: self.lease,
                };
                self.handle_reply(ok.then_some(lease), exchange, cx);
            }
            OpInput::Refused(error) => self.handle_refusal(error, exchange, cx),
            OpInput::Abort(_) if matches!(self.target, RenewTarget::Detached) => {}
            OpInput::Abort(error) => self.finish(Err(error), exchange, cx),
            OpInput::Row(_) | OpInput::Confirmation(_) => {}
        }
    }

    fn deadline(&self, exchange: &Exchange, _now: Timestamp) -> Option<Timestamp> {
        self.resend.deadline(exchange)
    }

    fn lock(&self) -> Option<LockId> {
        match self.target {
            RenewTarget::Lock(lock) | RenewTarget::Verification { lock, .. } => Some(lock),
            RenewTarget::Token | RenewTarget::Acquire(_) | RenewTarget::Detached => None,
        }
    }
}

/// Returns the retransmission interval for renewing `lease`.
fn retransmit_interval(lease: Millis) -> Micros {
    (micros(lease) / TRANSMISSIONS_PER_LEASE).max(MIN_RENEW_INTERVAL)
}

/// Returns the error for an attempt to renew a lock that is not held.
fn not_held(lock: Option<&TrackedLock>) -> Error {
    match lock {
        Some(TrackedLock {
            loss: Some(loss), ..
        }) => loss.clone(),
        Some(lock) if lock.state == (LockState::Released { was_held: false }) => {
            lock.describe_loss(LostReason::Taken)
        }
        _ => Error::invalid_argument("cannot renew a released lock"),
    }
}
