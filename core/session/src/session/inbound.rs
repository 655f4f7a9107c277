//! Decodes replies and delivers each to the pool or to the operation that it answers.
//!
//! A reply's tag identifies the operation, and together with the connection, the transmission. An
//! operation may have sent its request several times. The transmission that it is waiting for is
//! *current*, and earlier ones are *superseded*, but may still be answered.

use crate::Address;
use crate::delivery::errors;
use crate::delivery::exchange::{Exchange, Trigger};
use crate::io::{OperationId, PoolConnectionId, PoolSlot};
use crate::ops::operation::{OpContext, OpInput};
use crate::ops::release::ReleaseOp;
use crate::ops::renew::{RenewOp, VerifyCause};
use crate::option_name::option;
use crate::pool::Pool;
use crate::pool::connection::{AttemptError, Transmission};
use crate::pool::hello::HelloIdentity;
use crate::pool::node_selector::Event;
use crate::session::transitions;
use crate::text::quote;
use crate::time::Timestamp;
use fairlock_protocol::{ErrorCode, Key, Opcode, Reply, Tag, limits, split_line};

/// Handles received bytes. After an error the caller must close the connection.
pub(crate) fn receive(
    id: PoolConnectionId,
    bytes: &[u8],
    identity: &mut HelloIdentity,
    cx: &mut OpContext,
) -> Result<(), AttemptError> {
    let Some(connection) = cx.router.pool.get_mut(id) else {
        return Ok(());
    };
    connection.stream.liveness.on_receive(cx.now);

    // The replies borrow the buffer, so it leaves the connection while they are handled.
    let mut buffer = std::mem::take(&mut connection.stream.receive_buffer);
    buffer.extend_from_slice(bytes);

    let too_long =
        |_| AttemptError::Protocol(format!("reply exceeds {} bytes", limits::LINE_BYTES));
    let mut consumed = 0;
    // Look the connection up for each line, because handling a reply can close it.
    while let Some(connection) = cx.router.pool.get_mut(id) {
        let Some((line, len)) = split_line(&buffer[consumed..]).map_err(too_long)? else {
            buffer.drain(..consumed);
            connection.stream.receive_buffer = buffer;
            break;
        };
        consumed += len;

        let Some(reply) = &Reply::parse(line) else {
            return Err(unexpected(line));
        };
        let inbound = InboundReply {
            slot: id.slot,
            line,
            reply,
        };

        match *reply {
            Reply::Hello(ref hello) => {
                cx.router.pool.handle_hello(id.slot, hello, cx.now);
                transitions::select_cluster(cx);
            }
            Reply::GrantEnded {
                key,
                token,
                eviction,
            } => {
                // The sender may no longer be the active node, so the notification alone does not
                // lose the lock. Ask the active node whether it still has the grant.
                if let Some(lock) = cx.locks.find(key, token) {
                    cx.locks.update(lock, |lock| lock.eviction = eviction);
                    RenewOp::verify(lock, VerifyCause::Notification, cx);
                }
            }
            Reply::UnknownNotification => {}
            _ if connection.is_up() => inbound.handle(identity, cx)?,
            _ => inbound.handle_during_handshake(cx)?,
        }
    }

    Ok(())
}

/// The operation that a reply answers, and the reply's tag.
struct Recipient {
    operation: OperationId,
    tag: Tag,
}

impl Recipient {
    /// Returns `None` if `exchange` has another opcode. A cancel has the tag of its acquire.
    fn of(exchange: &Exchange, opcode: Opcode, tag: Tag) -> Option<Recipient> {
        let operation = exchange.id;
        (exchange.opcode() == opcode).then_some(Recipient { operation, tag })
    }
}

/// A reply and the connection that it arrived on.
struct InboundReply<'a> {
    slot: PoolSlot,
    line: &'a [u8],
    reply: &'a Reply<'a>,
}

impl InboundReply<'_> {
    /// Handles a reply other than the hello on a connection that is not established yet.
    fn handle_during_handshake(&self, cx: &mut OpContext) -> Result<(), AttemptError> {
        match self.reply {
            // Ignore the announcement, because the sender may turn out to be in another cluster. If
            // it is in this cluster, its redirects will lead to the active node.
            Reply::ActiveChanged { .. } => Ok(()),
            // The hello is well formed, so the server expected a TLS handshake instead.
            Reply::Error { code, text, .. } if *code == ErrorCode::Syntax.as_str() => {
                let hint = tls_hint(cx.router.pool.supports_tls);
                Err(rejected(code, &format!("{text}; {hint}")))
            }
            Reply::Error { code, text, .. } => Err(rejected(code, text)),
            _ => Err(unexpected(self.line)),
        }
    }

    /// Handles a reply on an established connection. The results of requests for a single key are
    /// handled here, and all other replies by [`Self::handle_other`].
    fn handle(&self, identity: &mut HelloIdentity, cx: &mut OpContext) -> Result<(), AttemptError> {
        let (opcode, key, tag) = match *self.reply {
            Reply::Granted { key, tag, .. }
            | Reply::TimedOut { key, tag, .. }
            | Reply::Skipped { key, tag } => (Opcode::Acquire, key, tag),
            Reply::Released { key, tag, .. } | Reply::Evicted { key, tag, .. } => {
                (Opcode::Release, key, tag)
            }
            Reply::Renewed { key, tag, .. } => (Opcode::Renew, key, tag),
            Reply::Attached { key, tag, .. } => (Opcode::Attach, key, tag),
            Reply::Cancelled { key, tag, .. } => (Opcode::Cancel, key, Some(tag)),
            Reply::Free { key, tag, .. } => (Opcode::Inspect, key, tag),
            Reply::Held { ref holder, tag } => (Opcode::Inspect, holder.key, tag),
            Reply::Waiters { key, tag, .. } => (Opcode::Waiters, key, tag),
            Reply::Holders { key, tag, .. } => (Opcode::Holders, key, tag),
            Reply::Observed { key, tag, .. } => (Opcode::Observe, key, Some(tag)),
            _ => return self.handle_other(cx),
        };

        // The reply must have a tag, and not that of a request for another key.
        let tag = tag.ok_or_else(|| unexpected(self.line))?;
        let exchange = find_exchange(tag, cx);
        if let Some(exchange) = exchange
            && exchange.key().map(Key::as_ref) != Some(key)
            && !exchange.is_chained(tag)
        {
            return Err(unexpected(self.line));
        }
        let recipient = exchange.and_then(|exchange| Recipient::of(exchange, opcode, tag));

        // A grant commits the client to the cluster that it has chosen.
        if matches!(self.reply, Reply::Granted { .. } | Reply::Attached { .. }) {
            cx.router.pool.selector.record_grant();
        }
        let delivered = self.deliver_to(recipient, opcode, cx);

        match *self.reply {
            Reply::Granted { token, .. } => {
                identity.observe_token(token);
                // Release the grant if no acquire was waiting for it, unless it duplicates a grant
                // that is in use or already being released.
                if !delivered
                    && !cx.locks.contains_token(token)
                    && cx.late_grants.start_release(token)
                {
                    let force = cx.late_grants.needs_force(tag);
                    ReleaseOp::by_token(key.to_key(), token, force, None, cx);
                }
            }
            Reply::Attached {
                token: Some(token), ..
            } => identity.observe_token(token),
            _ => {}
        }

        Ok(())
    }

    /// Handles everything except the results of requests for a single key.
    fn handle_other(&self, cx: &mut OpContext) -> Result<(), AttemptError> {
        match *self.reply {
            Reply::Pong { tag } => transitions::handle_pong(self.slot, tag, cx),
            Reply::ActiveChanged { address } => {
                if let Ok(node) = Address::parse(address) {
                    transitions::fail_over(Event::Announcement(node), self.slot, cx);
                }
            }
            Reply::WaiterRow { tag, .. } => self.deliver_row(Opcode::Waiters, tag, cx),
            Reply::HolderRow { tag, .. } => self.deliver_row(Opcode::Holders, tag, cx),
            Reply::LockRow { tag, .. } => self.deliver_row(Opcode::List, tag, cx),
            Reply::MemberRow { tag, .. } => self.deliver_row(Opcode::Members, tag, cx),
            Reply::Members { tag, .. } => {
                self.deliver(Opcode::Members, tag, cx);
            }
            Reply::Listed { tag, .. } => {
                self.deliver(Opcode::List, tag, cx);
            }
            Reply::Status(_)
            | Reply::Error {
                opcode: Some(Opcode::Status),
                ..
            } => self.handle_status(cx),
            // All requests but `status` are tagged, so this error concerns the connection. Treat it
            // as a broken connection, not as a rejection. A new connection may succeed even after a
            // revocation, because its hello may have a newer secret.
            Reply::Error {
                tag: None,
                code,
                text,
                ..
            } => return Err(AttemptError::Other(rejected(code, text).to_string())),
            Reply::Redirect {
                opcode,
                tag,
                address,
                ..
            } => {
                // This counts even if the request has been resent, or its operation has ended.
                if let Ok(active) = Address::parse(address) {
                    cx.router.pool.record_referral(&active, self.slot);
                }
                self.deliver(opcode, tag, cx);
            }
            Reply::Error {
                opcode: Some(opcode),
                tag,
                ..
            } => {
                self.deliver(opcode, tag, cx);
            }
            Reply::Error { opcode: None, .. } => {}
            _ => return Err(unexpected(self.line)),
        }
        Ok(())
    }

    /// Delivers the reply to the oldest status request, which has no tag on the wire, and passes
    /// the active node that it names to the pool.
    fn handle_status(&self, cx: &mut OpContext) {
        let tag = cx.router.pool[self.slot].stream.status_tags.pop_front();
        self.deliver(Opcode::Status, tag, cx);

        if let Reply::Status(status) = self.reply
            && let Some(Ok(active)) = status.active.map(Address::parse)
        {
            cx.router.pool.record_referral(&active, self.slot);
            let event = Event::Status(active);
            cx.router.pool.handle_event(event, self.slot, cx.now);
        }
    }

    /// Delivers a row of a listing, unless it answers a superseded transmission.
    fn deliver_row(&self, opcode: Opcode, tag: Option<Tag>, cx: &mut OpContext) {
        if let Some(tag) = tag
            && let Some(exchange) = find_exchange(tag, cx)
            && exchange.opcode() == opcode
            && exchange.is_current(tag, self.slot)
        {
            cx.dispatch(exchange.id, OpInput::Row(self.reply));
        }
    }

    /// Returns whether the server has executed the request, instead of redirecting or refusing it.
    fn is_result(&self) -> bool {
        !matches!(self.reply, Reply::Redirect { .. } | Reply::Error { .. })
    }

    /// Delivers a final reply to the operation that has `tag`, if there is one.
    fn deliver(&self, opcode: Opcode, tag: Option<Tag>, cx: &mut OpContext) {
        let recipient = tag.and_then(|tag| Recipient::of(find_exchange(tag, cx)?, opcode, tag));
        self.deliver_to(recipient, opcode, cx);
    }

    /// Delivers a final reply. Returns false if no operation was expecting it.
    fn deliver_to(&self, recipient: Option<Recipient>, opcode: Opcode, cx: &mut OpContext) -> bool {
        let now = cx.now;
        // A result shows that this node is serving requests. Record that even if the operation has
        // ended, as it has if another node answered a retransmission first.
        if self.is_result() && opcode != Opcode::Status {
            cx.router.pool.record_served(opcode, self.slot);

            // The replies to withdrawn acquires count too, because their cancels queue behind them.
            if matches!(opcode, Opcode::Acquire | Opcode::Release | Opcode::Cancel) {
                cx.last_confirmation = now;
            }
        }

        let mut delivered = false;
        if let Some(Recipient { operation, tag }) = recipient {
            cx.dispatch_with(operation, |exchange, router| {
                let current = exchange.is_current(tag, self.slot);
                if !current && exchange.is_chained(tag) {
                    exchange.handle_chained_reply(tag, router);
                    return None;
                }

                let request = exchange.take_answered(tag, self.slot, router)?;
                delivered = true;
                self.record_answer(request, current, exchange, &mut router.pool);
                self.interpret(request, current, exchange, &mut router.pool, now)
            });
        }
        delivered
    }

    /// Records in the exchange and the pool that `request` was answered. `current` is false if
    /// `request` has been superseded.
    fn record_answer(
        &self,
        request: Transmission,
        current: bool,
        exchange: &mut Exchange,
        pool: &mut Pool,
    ) {
        // If the active node has served a later request, it had queued or deferred this one. That
        // interrupts any series of redirects, so their count starts again.
        if current && pool.has_accepted(request) {
            exchange.accepted = true;
            exchange.redirects = 0;
        }

        // The pool records when the answered request was sent, and leases are counted from that
        // time. Successive cancels of a request share a tag, so this reply may answer an earlier
        // cancel than `request`. Skip cancels, or a lease could be counted from too late.
        if exchange.opcode() != Opcode::Cancel {
            pool.record_reply(request, self.is_result());
        }

        // A redirect from a node that was active may mean that it has passed the request on to its
        // successor. An acquire that gives up before it has a result must then cancel the request.
        if matches!(self.reply, Reply::Redirect { .. }) {
            exchange.handed_off |= pool.has_reached_own(request);
        } else if current && self.is_result() {
            exchange.handed_off = false;
        }
    }

    /// Converts the reply to `request` to an input for the operation, and reports a redirect or
    /// `unavailable` to the pool as needed. Returns `None` if the operation has nothing to do yet.
    ///
    /// `current` is false if `request` has been superseded.
    fn interpret(
        &self,
        request: Transmission,
        current: bool,
        exchange: &mut Exchange,
        pool: &mut Pool,
        now: Timestamp,
    ) -> Option<OpInput<'_>> {
        let slot = self.slot;
        let reply = self.reply;

        match *reply {
            // `unavailable` means that no node is active, or that this node cannot complete the
            // request, so retry it. A status request needs no active node, so all its errors are
            // final.
            Reply::Error { code, text, .. }
                if code == ErrorCode::Unavailable.as_str()
                    && exchange.opcode() != Opcode::Status =>
            {
                let event = Event::Declined(exchange.opcode(), request.sent_at);
                pool.handle_event(event, slot, now);
                pool[slot].record_error(AttemptError::Unavailable(text.to_owned()), now);
                current.then_some(OpInput::Trigger(Trigger::Declined))
            }
            // The request has already been resent, and that transmission decides the outcome.
            Reply::Redirect { .. } | Reply::Error { .. } if !current => None,
            Reply::Redirect { address, .. } => exchange
                .handle_redirect(slot, address, pool, now)
                .map(OpInput::Trigger),
            Reply::Error { code, text, .. } => {
                let error = errors::refused(exchange.key(), code, text);
                Some(OpInput::Refused(error))
            }
            _ => Some(OpInput::Reply {
                reply,
                request,
                current,
            }),
        }
    }
}

fn find_exchange(tag: Tag, cx: &OpContext) -> Option<&Exchange> {
    cx.scheduler.exchange(cx.router.tag_owner(tag)?)
}

fn unexpected(line: &[u8]) -> AttemptError {
    AttemptError::Protocol(format!("unexpected reply {}", quote(line)))
}

fn rejected(code: &str, text: &str) -> AttemptError {
    AttemptError::Rejected {
        code: code.to_owned(),
        text: text.to_owned(),
    }
}

/// Advises what to do about a port that requires TLS, which depends on the client.
fn tls_hint(supports_tls: bool) -> String {
    if supports_tls {
        format!("set the client's {} or tls option", option("ca_file"))
    } else {
        "fairlock was built without the `tls` feature".to_owned()
    }
}
