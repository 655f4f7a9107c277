//! The parts of the node that sessions borrow.

use super::deferred::DeferredQueue;
use crate::acl::Acl;
use crate::cluster::auth::NonceSource;
use crate::commit::{CommitGate, Delivery, LeaseKind, LeaseReply};
use crate::config::Config;
use crate::engine::{ConnectionId, EndedGrant, Outcome, RejectReason};
use crate::io::{Output, SocketId};
use crate::metrics::Counters;
use crate::reply::Subject;
use crate::store::Store;
use crate::time::{Now, Time};
use fairlock_protocol::{KeyRef, Opcode, Reply, Tag};
use std::collections::{BTreeMap, VecDeque};

/// The state that all sessions share, lent for one call.
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) config: &'a Config,
    pub(crate) store: &'a mut Store,
    pub(crate) gate: &'a mut CommitGate,
    pub(crate) acl: &'a mut Acl,
    pub(crate) nonces: &'a mut NonceSource,
    pub(crate) deferred: &'a mut DeferredQueue,
    /// The socket of each connection that is open in the engine.
    pub(crate) sockets: &'a mut BTreeMap<ConnectionId, SocketId>,
    pub(crate) counters: &'a mut Counters,
    pub(crate) outputs: &'a mut VecDeque<Output>,
    pub(crate) connection_count: u64,
}

impl Context<'_> {
    pub(super) fn reply(&mut self, socket: SocketId, reply: &Reply<'_>) {
        self.gate.push(self.store, self.counters, socket, reply);
    }

    /// Handles the grants that the engine has ended, and replies to the queued acquires that it has
    /// completed. Must follow every change.
    pub(crate) fn reply_to_waiters(&mut self) {
        while let Some(ended) = self.store.engine.poll_ended_grant() {
            self.grant_ended(&ended);
        }
        while !self.store.cluster.delays_redirects()
            && let Some(done) = self.store.engine.poll_completion()
        {
            if let Some(&socket) = self.sockets.get(&done.connection) {
                let now = Some(self.now.time);
                self.reply_to_acquire(socket, done.key.as_ref(), done.tag, done.outcome, now);
            }
        }
    }

    fn grant_ended(&mut self, ended: &EndedGrant) {
        tracing::debug!(token = ended.token.get(), cause = ?ended.cause, "grant ended");
    }

    pub(super) fn reply_to_acquire(
        &mut self,
        socket: SocketId,
        key: KeyRef<'_>,
        tag: Option<Tag>,
        outcome: Outcome,
        dequeued_at: Option<Time>,
    ) {
        let subject = Subject::new(Opcode::Acquire, key, tag);
        match outcome {
            Outcome::Granted(grant) => {
                let kind = LeaseKind::Granted(Delivery { grant, dequeued_at });
                let reply = LeaseReply {
                    key: key.to_key(),
                    tag,
                    kind,
                };
                self.gate.push_lease(self.store, socket, reply);
            }
            Outcome::TimedOut => self.reply(socket, &Reply::TimedOut { key, tag }),
            Outcome::Rejected(reason) => self.reject(socket, subject, reason),
            Outcome::Redirected => self.redirect(socket, subject),
        }
    }

    pub(super) fn reply_with_leader(&mut self, socket: SocketId, key: KeyRef<'_>, tag: Tag) {
        let leader = self.store.engine.table().leader(key);
        let reply = Reply::Observed { key, leader, tag };
        self.gate.push(self.store, self.counters, socket, &reply);
    }

    pub(super) fn reject(&mut self, socket: SocketId, subject: Subject<'_>, reason: RejectReason) {
        self.counters.record_rejection(reason);
        let text = match reason {
            RejectReason::Conflict(mode) => &format!("{}: {mode}", reason.text()),
            _ => reason.text(),
        };
        self.reply(socket, &subject.error(reason.code(), text));
    }

    pub(super) fn redirect(&mut self, socket: SocketId, subject: Subject<'_>) {
        let reply = subject.redirect(self.store.redirect_address());
        self.gate.push(self.store, self.counters, socket, &reply);
    }
}
