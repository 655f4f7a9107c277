//! Work that concerns all connections, and so must be spread over several steps.
//!
//! A *sweep* visits the connections in the order of their IDs, some in each step. There are two:
//! a *reload* applies new credentials, and an *announcement* names a new active node to the clients
//! and, in a shutdown, drains their connections.
//!
//! [`Sweeper::step`] does nothing while the store's batch of records is full. Otherwise, it removes
//! observers of closed connections, and then does the pending work in this order:
//!
//! 1. Continue the reload.
//! 2. Redirect the waiters of a node that has stepped down.
//! 3. Resume deferred requests.
//! 4. Answer observers.
//! 5. Continue the announcement.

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
const ITEMS_PER_STEP: usize = 512;
/// An announcement yields once it has staged this many bytes.
const MAX_REPLY_BYTES_PER_STEP: usize = 128 << 10;

/// The progress of applying reloaded credentials to the open connections.
#[derive(Default)]
struct Reload {
    cursor: SocketId,
    /// Set until all requests of the latest updated connection have been checked.
    checking: Option<RequestCheck>,
    /// The numbers of affected connections, for the log.
    updated: usize,
    closed: usize,
}

impl Reload {
    /// Applies the new credentials to one connection. Closes it if they are revoked, and schedules
    /// a check of its requests if its user has changed.
    fn refresh(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        socket: SocketId,
        connection: &mut ClientConnection,
    ) {
        let Some(handler) = connection.handler() else {
            return;
        };

        match handler.refresh_user(cx) {
            UserChange::Updated => {
                self.updated += 1;
                self.checking = Some(RequestCheck {
                    socket,
                    cursor: None,
                });
            }
            UserChange::Revoked => {
                self.closed += 1;
                cx.counters.credentials_revoked += 1;

                let text = "credentials revoked";
                cx.record_failed_login(connection.client(cx), text);
                connection.fail(cx, &connection_error(ErrorCode::Auth, text));
            }
            UserChange::Unchanged => {}
        }
    }
}

/// The check of one connection's waiters and observers against its user's new permissions.
struct RequestCheck {
    socket: SocketId,
    /// The key and tag number of the last observer examined.
    cursor: Option<(Key, u64)>,
}

impl RequestCheck {
    /// Examines up to `limit` requests, and fails those that are no longer permitted. Returns the
    /// number examined, which is below `limit` if none are left.
    fn advance(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
        limit: usize,
    ) -> usize {
        let examined = connections.update(self.socket, |connection| match connection.handler() {
            Some(handler) => handler.deny_requests(cx, &mut self.cursor, limit),
            None => 0,
        });
        examined.unwrap_or(0)
    }
}

/// The progress of the sweeps. Each cursor is the lowest ID that has not been visited.
#[derive(Default)]
pub(crate) struct Sweeper {
    reload: Option<Reload>,
    /// The address of the active node that is being, or was last, announced.
    announced: Option<String>,
    /// `None` unless an announcement is in progress.
    announce_cursor: Option<SocketId>,
}

impl Sweeper {
    /// Starts applying new credentials. A reload in progress starts over.
    pub(crate) fn credentials_reloaded(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
    ) {
        self.reload.get_or_insert_default().cursor = SocketId::default();
        self.step(cx, connections);
    }

    /// Starts an announcement if the active node has changed or this node is shutting down.
    pub(crate) fn serving_changed(&mut self, store: &Store) {
        let state = store.state();
        let cluster = &store.cluster;
        let active = match state {
            // This node is still the active one, and may resume.
            ServingState::Frozen { .. } => return,
            ServingState::Serving if cluster.has_peers() => cluster.active_address(),
            ServingState::Serving => None,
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
        if store.is_batch_full() {
            return None;
        }

        let pending = !deferred.is_empty() || self.announce_cursor.is_some();
        let has_work = self.can_reload(store)
            || must_redirect_waiters(store)
            || must_notify_observers(store)
            || must_redirect_observers(store)
            || store.engine.observers().has_closed()
            || (pending && !store.state().is_deferring());

        if has_work {
            Some(Time::IMMEDIATELY)
        } else {
            deferred.next_deadline()
        }
    }

    /// Does a bounded part of the pending work, in the order of the module's documentation.
    pub(crate) fn step(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
    ) {
        if cx.store.is_batch_full() {
            return;
        }

        cx.store
            .engine
            .observers_mut()
            .remove_closed(ITEMS_PER_STEP);

        if self.can_reload(cx.store) {
            self.reload_users(cx, connections);
            return;
        }

        // Clients resend their requests in the order of the redirects. The waiters arrived before
        // the deferred requests, so redirect all waiters first.
        if must_redirect_waiters(cx.store) {
            cx.store.engine.redirect_waiters();
            cx.handle_outcomes();
            return;
        }

        resume_deferred(cx, connections);
        answer_observers(cx);

        // In a shutdown, the announcement closes the connections. It therefore waits until the
        // deferred requests and the observers have their replies.
        if cx.deferred.is_empty()
            && !cx.store.state().is_deferring()
            && !must_redirect_observers(cx.store)
        {
            self.announce(cx, connections);
        }
    }

    /// Returns whether a reload is pending and can proceed. A reload removes waiters, so it must
    /// wait while the table is frozen.
    fn can_reload(&self, store: &Store) -> bool {
        self.reload.is_some() && !store.state().is_frozen()
    }

    /// Continues the reload with the next connections and their requests.
    fn reload_users(
        &mut self,
        cx: &mut ConnectionContext<'_>,
        connections: &mut ClientConnections,
    ) {
        let Some(reload) = &mut self.reload else {
            return;
        };

        let mut work = 0;
        while work < ITEMS_PER_STEP {
            if let Some(check) = &mut reload.checking {
                work += check.advance(cx, connections, ITEMS_PER_STEP - work);
                // The check stops short of its limit only when no requests are left.
                if work < ITEMS_PER_STEP {
                    reload.checking = None;
                }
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
            connections.update(socket, |connection| reload.refresh(cx, socket, connection));
        }
    }

    /// Notifies the next connections of the active node or of the shutdown.
    fn announce(&mut self, cx: &mut ConnectionContext<'_>, connections: &mut ClientConnections) {
        let byte_limit = cx.gate.staged_bytes() + MAX_REPLY_BYTES_PER_STEP;
        for _ in 0..ITEMS_PER_STEP {
            self.announce_cursor = self
                .announce_cursor
                .and_then(|cursor| connections.first_from(cursor));
            let Some(socket) = self.announce_cursor else {
                return;
            };

            let done = connections.update(socket, |connection| self.notify(cx, connection));
            if done == Some(true) {
                self.announce_cursor = Some(socket.next());
            }

            if cx.gate.staged_bytes() > byte_limit {
                return;
            }
        }
    }

    /// Announces the active node to one connection. In a shutdown, it also drains the connection,
    /// and first fails its waiters if there is no node to announce.
    ///
    /// Returns `false` if the connection has more waiters, and so needs another call.
    fn notify(&self, cx: &mut ConnectionContext<'_>, connection: &mut ClientConnection) -> bool {
        if let Some(handler) = connection.handler() {
            if let Some(address) = &self.announced {
                handler.announce_active(cx, address);
            } else if cx.store.state().is_leaving() {
                let more = handler.reject_waiters(cx, ITEMS_PER_STEP);
                if more {
                    return false;
                }
            }
        }

        if cx.store.state().is_leaving() {
            connection.drain(cx);
        }
        true
    }
}

/// Handles the next deferred requests. While the node still defers, it takes only expired ones.
fn resume_deferred(cx: &mut ConnectionContext<'_>, connections: &mut ClientConnections) {
    for _ in 0..ITEMS_PER_STEP {
        let next = if cx.store.state().is_deferring() {
            cx.deferred.pop_expired(cx.now.time)
        } else {
            cx.deferred.pop()
        };
        let Some(request) = next else { return };

        // A connection that is no longer open has no handler, so its request is dropped.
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

/// Answers the next observers (Observers 2 and 5).
fn answer_observers(cx: &mut ConnectionContext<'_>) {
    for _ in 0..ITEMS_PER_STEP {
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
            let key = observer.key.as_ref();
            if redirect {
                let subject = Subject::new(Opcode::Observe, key, Some(observer.tag));
                cx.redirect(socket, subject);
            } else {
                cx.reply_with_leader(socket, key, observer.tag);
            }
        }
    }
}

/// Redirects the pending handoff request once this node is no longer active, so that the target
/// confirms it (see [`members`](super::members)).
///
/// It passes the request to the handler again, which redirects it like any new request.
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
