//! Work that concerns all sessions, done in bounded steps and in this order: applying reloaded
//! credentials, redirecting waiters, resuming deferred requests, answering observers, and
//! announcing a new active node or a shutdown.

use super::connection::ServerSession;
use super::context::{PendingChange, SessionContext};
use super::deferred::DeferredQueue;
use super::handler::UserChange;
use super::table::Sessions;
use crate::cluster::ServingState;
use crate::reply::{Subject, connection_error};
use crate::socket::SocketId;
use crate::store::Store;
use crate::time::Time;
use fairlock_protocol::{ErrorCode, Key, MemberChange, Opcode, Request};

/// The number of sessions or requests per step.
const BATCH: usize = 512;
const MAX_REPLY_BYTES_PER_STEP: usize = 128 << 10;

#[derive(Default)]
struct Reload {
    cursor: SocketId,
    /// The session whose requests are being checked, and the last observer examined.
    checking: Option<(SocketId, Option<(Key, u64)>)>,
    updated: usize,
    closed: usize,
}

/// The progress of the sweeps. Each cursor is the lowest ID that has not been visited.
#[derive(Default)]
pub(crate) struct Sweeper {
    reload: Option<Reload>,
    announced: Option<String>,
    announce_cursor: Option<SocketId>,
}

impl Sweeper {
    pub(crate) fn credentials_reloaded(
        &mut self,
        cx: &mut SessionContext<'_>,
        sessions: &mut Sessions,
    ) {
        self.reload.get_or_insert_default().cursor = SocketId::default();
        self.step(cx, sessions);
    }

    pub(crate) fn serving_changed(&mut self, store: &Store) {
        let (state, cluster) = (store.state(), &store.cluster);
        let active = match state {
            // This node is still the active one, and may resume.
            ServingState::Frozen { .. } => return,
            ServingState::Serving => cluster.active_address().filter(|_| cluster.has_peers()),
            _ => cluster.redirect_address(),
        };
        // The same sweep drains the sessions in a shutdown, even if there is nothing to announce.
        if active != self.announced.as_deref() || state.is_leaving() {
            self.announced = active.map(str::to_owned);
            self.announce_cursor = Some(SocketId::default());
        }
    }

    pub(crate) fn poll_timeout(&self, store: &Store, deferred: &DeferredQueue) -> Option<Time> {
        let pending = !deferred.is_empty() || self.announce_cursor.is_some();
        let has_work = self.can_reload(store)
            || must_redirect_waiters(store)
            || must_notify_observers(store)
            || must_redirect_observers(store)
            || store.engine.observers().has_closed()
            || (pending && !store.state().is_deferring());
        let timeout = has_work
            .then_some(Time::IMMEDIATELY)
            .or(deferred.next_deadline());
        timeout.filter(|_| !store.is_batch_full())
    }

    pub(crate) fn step(&mut self, cx: &mut SessionContext<'_>, sessions: &mut Sessions) {
        if cx.store.is_batch_full() {
            return;
        }
        cx.store.engine.observers_mut().remove_closed(BATCH);
        if self.can_reload(cx.store) {
            return self.reload_users(cx, sessions);
        }
        // Clients resend in the order of the redirects, so waiters precede deferred requests.
        if must_redirect_waiters(cx.store) {
            cx.store.engine.redirect_waiters();
            return cx.reply_to_waiters();
        }
        resume_deferred(cx, sessions);
        answer_observers(cx);
        // This is last, because in a shutdown it closes the connections that need those replies.
        if cx.deferred.is_empty()
            && !cx.store.state().is_deferring()
            && !must_redirect_observers(cx.store)
        {
            self.announce(cx, sessions);
        }
    }

    /// A reload removes waiters, so it must wait while the table is frozen.
    fn can_reload(&self, store: &Store) -> bool {
        self.reload.is_some() && !store.state().is_frozen()
    }

    fn reload_users(&mut self, cx: &mut SessionContext<'_>, sessions: &mut Sessions) {
        let mut work = 0;
        while work < BATCH
            && let Some(reload) = &mut self.reload
        {
            if let Some((socket, cursor)) = &mut reload.checking {
                let examined = sessions.update(*socket, |session| {
                    Some(session.handler()?.deny_requests(cx, cursor, BATCH - work))
                });
                work += examined.flatten().unwrap_or(0);
                reload.checking.take_if(|_| work < BATCH);
                continue;
            }
            let Some(socket) = sessions.first_from(reload.cursor) else {
                tracing::info!(
                    users = cx.acl.user_count(),
                    connections_updated = reload.updated,
                    connections_closed = reload.closed,
                    "applied credentials to open connections"
                );
                self.reload = None;
                return;
            };
            reload.cursor = socket.next();
            work += 1;
            sessions.update(socket, |session| {
                match session.handler().map(|handler| handler.refresh_user(cx)) {
                    Some(UserChange::Updated) => {
                        reload.updated += 1;
                        reload.checking = Some((socket, None));
                    }
                    Some(UserChange::Revoked) => {
                        reload.closed += 1;
                        cx.counters.credentials_revoked += 1;
                        cx.record_failed_login(session.client(cx), "credentials revoked");
                        session.fail(
                            cx,
                            &connection_error(ErrorCode::Auth, "credentials revoked"),
                        );
                    }
                    Some(UserChange::None) | None => {}
                }
            });
        }
    }

    fn announce(&mut self, cx: &mut SessionContext<'_>, sessions: &mut Sessions) {
        let byte_limit = cx.gate.staged_bytes() + MAX_REPLY_BYTES_PER_STEP;
        for _ in 0..BATCH {
            self.announce_cursor = self
                .announce_cursor
                .and_then(|cursor| sessions.first_from(cursor));
            let Some(socket) = self.announce_cursor else {
                return;
            };
            if sessions.update(socket, |session| self.notify(cx, session)) == Some(true) {
                self.announce_cursor = Some(socket.next());
            }
            if cx.gate.staged_bytes() > byte_limit {
                return;
            }
        }
    }

    /// Returns `false` if the session needs another call.
    fn notify(&self, cx: &mut SessionContext<'_>, session: &mut ServerSession) -> bool {
        if let Some(handler) = session.handler() {
            if let Some(address) = &self.announced {
                handler.announce_active(cx, address);
            } else if cx.store.state().is_leaving() && handler.reject_waiters(cx, BATCH) {
                return false;
            }
        }
        if cx.store.state().is_leaving() {
            session.drain(cx);
        }
        true
    }
}

fn resume_deferred(cx: &mut SessionContext<'_>, sessions: &mut Sessions) {
    for _ in 0..BATCH {
        let next = if cx.store.state().is_deferring() {
            cx.deferred.pop_expired(cx.now.time)
        } else {
            cx.deferred.pop()
        };
        let Some(request) = next else { return };
        // The requests of a closed connection end here.
        sessions.update(request.socket, |session| {
            if let Some(handler) = session.handler() {
                handler.resume(cx, request);
            }
        });
        if cx.store.is_batch_full() {
            return;
        }
    }
}

fn must_redirect_waiters(store: &Store) -> bool {
    store.engine.has_redirects() && !store.state().is_merging()
}

fn must_notify_observers(store: &Store) -> bool {
    store.engine.observers().has_changes() && store.state().is_serving()
}

fn must_redirect_observers(store: &Store) -> bool {
    store.engine.observers().len() > 0
        && (!store.engine.is_active() || store.state().is_leaving())
        && !store.state().is_merging()
}

/// Answers a batch of observers (Observers 2 and 5).
fn answer_observers(cx: &mut SessionContext<'_>) {
    for _ in 0..BATCH {
        let redirect = must_redirect_observers(cx.store);
        let observer = if redirect {
            cx.store.engine.observers_mut().pop()
        } else if must_notify_observers(cx.store) {
            cx.store.engine.pop_outdated_observer()
        } else {
            return;
        };
        if let Some(observer) = observer
            && let Some(&socket) = cx.sockets.get(&observer.connection)
        {
            let (key, tag) = (observer.key.as_ref(), observer.tag);
            if redirect {
                cx.redirect(socket, Subject::new(Opcode::Observe, key, Some(tag)));
            } else {
                cx.reply_with_leader(socket, key, tag);
            }
        }
    }
}

/// Treats a handoff request like a new one once this node is not active, which redirects it.
pub(crate) fn redirect_handoff(cx: &mut SessionContext<'_>, sessions: &mut Sessions) {
    let is_due = |pending: &mut PendingChange| {
        pending.handoff_target().is_some() && !cx.store.engine.is_active()
    };
    let Some(pending) = cx.pending_change.take_if(is_due) else {
        return;
    };
    let request = Request::Members {
        change: pending.handoff_target().map(MemberChange::Handoff),
        tag: pending.tag,
    };
    // The handler needs the line to defer the request while the successor is unknown.
    let mut line = Vec::new();
    request.encode(&mut line);
    sessions.update(pending.socket, |session| {
        if let Some(handler) = session.handler() {
            handler.handle(cx, &request, line.trim_ascii_end());
        }
    });
}
