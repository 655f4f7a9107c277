//! Work that concerns all connections, done in bounded steps and in this order: applying reloaded
//! credentials, redirecting waiters, resuming deferred requests, answering observers, and
//! announcing a new active node or a shutdown.

use super::connection::ClientConnection;
use super::context::{ConnectionContext, PendingChange};
use super::deferred::DeferredQueue;
use super::handler::UserChange;
use super::table::ClientConnections;
use crate::cluster::ServingState;
use crate::reply::{Subject, connection_error};
use crate::socket::SocketId;
use crate::store::Store;
use crate::time::Time;
use fairlock_protocol::{ErrorCode, Key, MemberChange, Opcode, Request};

/// The number of connections or requests per step.
const BATCH: usize = 512;
const MAX_REPLY_BYTES_PER_STEP: usize = 128 << 10;

#[derive(Default)]
struct Reload {
    cursor: SocketId,
    /// The connection whose requests are being checked, and the last observer examined.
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
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
    ) {
        self.reload.get_or_insert_default().cursor = SocketId::default();
        self.step(cx, connections);
    }

    pub(crate) fn serving_changed(&mut self, store: &Store) {
        let (state, cluster) = (store.state(), &store.cluster);
        let active = match state {
            // This node is still the active one, and may resume.
            ServingState::Frozen { .. } => return,
            ServingState::Serving => cluster.active_address().filter(|_| cluster.has_peers()),
            _ => cluster.redirect_address(),
        };
        // The same sweep drains the connections in a shutdown, even if there is nothing to
        // announce.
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

    pub(crate) fn step(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
    ) {
        if cx.store.is_batch_full() {
            return;
        }
        cx.store.engine.observers_mut().remove_closed(BATCH);
        if self.can_reload(cx.store) {
            return self.reload_users(cx, connections);
        }
        // Clients resend in the order of the redirects, so waiters precede deferred requests.
        if must_redirect_waiters(cx.store) {
            cx.store.engine.redirect_waiters();
            return cx.reply_to_waiters();
        }
        resume_deferred(cx, connections);
        answer_observers(cx);
        // This is last, because in a shutdown it closes the connections that need those replies.
        if cx.deferred.is_empty()
            && !cx.store.state().is_deferring()
            && !must_redirect_observers(cx.store)
        {
            self.announce(cx, connections);
        }
    }

    /// A reload removes waiters, so it must wait while the table is frozen.
    fn can_reload(&self, store: &Store) -> bool {
        self.reload.is_some() && !store.state().is_frozen()
    }

    fn reload_users(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
    ) {
        let mut work = 0;
        while work < BATCH
            && let Some(reload) = &mut self.reload
        {
            if let Some((socket, cursor)) = &mut reload.checking {
                let examined = connections.update(*socket, |connection| {
                    Some(
                        connection
                            .handler()?
                            .deny_requests(cx, cursor, BATCH - work),
                    )
                });
                work += examined.flatten().unwrap_or(0);
                reload.checking.take_if(|_| work < BATCH);
                continue;
            }
            let Some(socket) = connections.first_from(reload.cursor) else {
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
            connections.update(socket, |connection| {
                match connection.handler().map(|handler| handler.refresh_user(cx)) {
                    Some(UserChange::Updated) => {
                        reload.updated += 1;
                        reload.checking = Some((socket, None));
                    }
                    Some(UserChange::Revoked) => {
                        reload.closed += 1;
                        cx.counters.credentials_revoked += 1;
                        cx.record_failed_login(connection.client(cx), "credentials revoked");
                        connection.fail(
                            cx,
                            &connection_error(ErrorCode::Auth, "credentials revoked"),
                        );
                    }
                    Some(UserChange::None) | None => {}
                }
            });
        }
    }

    fn announce(&mut self, cx: &mut ConnectionContext<'_>, connections: &mut ClientConnections) {
        let byte_limit = cx.gate.staged_bytes() + MAX_REPLY_BYTES_PER_STEP;
        for _ in 0..BATCH {
            self.announce_cursor = self
                .announce_cursor
                .and_then(|cursor| connections.first_from(cursor));
            let Some(socket) = self.announce_cursor else {
                return;
            };
            if connections.update(socket, |connection| self.notify(cx, connection)) == Some(true) {
                self.announce_cursor = Some(socket.next());
            }
            if cx.gate.staged_bytes() > byte_limit {
                return;
            }
        }
    }

    /// Returns `false` if the connection needs another call.
    fn notify(&self, cx: &mut ConnectionContext<'_>, connection: &mut ClientConnection) -> bool {
        if let Some(handler) = connection.handler() {
            if let Some(address) = &self.announced {
                handler.announce_active(cx, address);
            } else if cx.store.state().is_leaving() && handler.reject_waiters(cx, BATCH) {
                return false;
            }
        }
        if cx.store.state().is_leaving() {
            connection.drain(cx);
        }
        true
    }
}

fn resume_deferred(cx: &mut ConnectionContext<'_>, connections: &mut ClientConnections) {
    for _ in 0..BATCH {
        let next = if cx.store.state().is_deferring() {
            cx.deferred.pop_expired(cx.now.time)
        } else {
            cx.deferred.pop()
        };
        let Some(request) = next else { return };
        // The requests of a closed connection end here.
        connections.update(request.socket, |connection| {
            if let Some(handler) = connection.handler() {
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
fn answer_observers(cx: &mut ConnectionContext<'_>) {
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
pub(crate) fn redirect_handoff(
    cx: &mut ConnectionContext<'_>,
    connections: &mut ClientConnections,
) {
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
    connections.update(pending.socket, |connection| {
        if let Some(handler) = connection.handler() {
            handler.handle(cx, &request, line.trim_ascii_end());
        }
    });
}
