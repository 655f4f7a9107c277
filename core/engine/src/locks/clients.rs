//! Opening and closing client connections, and the effects on their waiters and undelivered grants.

use super::collections::RequestSlot;
use super::transitions::EndedBy;
use super::{
    ClosedBy, ConnectionId, Engine, GrantId, LockRow, RejectReason, WaitFailure, WaitOutcome,
};
use crate::record::{EndReason, Owner, UserId};
use crate::time::Time;
use fairlock_protocol::{ClientId, GrantState, KeyRef, NameRef};
use std::sync::Arc;

impl Engine {
    /// Registers a connection from `address`, given as `host:port`.
    pub fn connect(&mut self, address: &str) -> ConnectionId {
        self.connections.open(address)
    }

    /// Identifies a connection, before its first request. Returns false if it is closed.
    pub fn hello(
        &mut self,
        connection: ConnectionId,
        client: Option<ClientId>,
        user: Option<(UserId, &str)>,
        name: NameRef<'_>,
    ) -> bool {
        let open = self.connections.hello(connection, client, user, name);
        if let Some(client) = self.connections.client(connection) {
            self.disconnect_timers.connected(client);
        }
        open
    }

    /// Returns the open connections of the client that `owner` belongs to, newest first.
    pub fn connections_of(&self, owner: &Owner) -> impl Iterator<Item = ConnectionId> {
        owner
            .identity()
            .into_iter()
            .flat_map(|client| self.connections.of_client(client))
    }

    /// Returns the state to report for a grant: `Disconnected` if it is valid and its client has no
    /// open connection, and otherwise the state in `row` (Disconnected holders 4).
    ///
    /// Connections are not replicated, so neither the table nor a standby can report
    /// `Disconnected`.
    pub(crate) fn grant_state(&self, row: &LockRow<'_>) -> GrantState {
        let is_disconnected = row.state == GrantState::Held
            && self.is_active()
            && self.connections.indexes_of(row.owner).next().is_none();
        if is_disconnected {
            GrantState::Disconnected
        } else {
            row.state
        }
    }

    /// Returns the owner of an open connection.
    pub(crate) fn connection_owner(&self, connection: ConnectionId) -> Option<Arc<Owner>> {
        self.connections.owner(connection).cloned()
    }

    /// Returns the owner of an open connection, if it has sent a hello.
    pub(crate) fn owner_after_hello(&self, connection: ConnectionId) -> Option<&Owner> {
        self.connections.owner_after_hello(connection)
    }

    /// Limits the requests of a connection by the memory that its user has on all connections.
    pub fn set_user_max_memory(&mut self, connection: ConnectionId, limit: Option<(UserId, u64)>) {
        self.connections.set_user_max_memory(connection, limit);
    }

    /// Closes a connection, and returns its owner unless it was already closed.
    ///
    /// Its waiters are no longer granted anything (Locks 9). If there are many, most of them are
    /// unbound later, by [`Self::handle_timeout`].
    pub fn disconnect(
        &mut self,
        now: Time,
        connection: ConnectionId,
        by: ClosedBy,
    ) -> Option<Arc<Owner>> {
        let grace_end = now.after(self.config.reconnect_grace);
        let used_timer = self.connections.uses_disconnect_timer(connection);
        let owner = self.connections.close(connection, grace_end)?;

        // The client's `release_after_disconnect` timer starts only once it has no connection left.
        // The order matters: `disconnected` depends on the close that `closed` records.
        if let Some(client) = owner.identity() {
            if used_timer {
                self.disconnect_timers.closed(client, by);
            }
            if by == ClosedBy::Client && self.connections.of_client(client).next().is_none() {
                self.disconnect_timers.disconnected(now, client);
            }
        }

        self.observers.close(connection);
        if self.is_running() {
            self.unbind_closing(now, self.config.cleanup_batch_size as usize);
        }

        Some(owner)
    }

    /// Revokes a grant after the reconnect grace, because its reply did not reach `owner`. A retry
    /// on another connection, or a later renewal, prevents this (Locks 9).
    pub fn revoke_undelivered(&mut self, now: Time, owner: &Owner, grant: GrantId) {
        // If the owner has changed, the client has retried on another connection. The reply to that
        // retry may have delivered the grant, so it is left alone.
        if self.table.holds(grant) && **self.table.owner(grant.slot) == *owner {
            let grace_end = now.after(self.config.reconnect_grace);
            self.schedule_revocation(now, grant.slot, grace_end);
        }
    }

    /// Marks a grant as undelivered, so that it is revoked at `time`. Does nothing on an inactive
    /// engine.
    pub(super) fn schedule_revocation(&mut self, now: Time, slot: RequestSlot, time: Time) {
        // A release proves that the grant was delivered, so a released grant keeps its `min_hold`.
        if self.is_active() && self.table.request(slot).retained != Some(EndReason::Released) {
            self.revocations.insert(slot, time);
            self.set_timer(now, slot, time);
        }
    }

    /// Fails up to `limit` waiters of a connection, and returns whether it has more.
    ///
    /// With [`RejectReason::ShuttingDown`] they stay in the table, so that they can resume their
    /// positions after the restart (Durability 3).
    pub fn reject_waiters(
        &mut self,
        now: Time,
        connection: ConnectionId,
        reason: RejectReason,
        limit: usize,
    ) -> bool {
        let waiters = self.connections.waiters(connection).take(limit).collect();
        self.reject(now, waiters, reason);
        self.connections.waiter_count(connection) > 0
    }

    /// Makes [`Self::deny_waiters`] examine all current waiters of a connection.
    pub fn recheck_waiters(&mut self, connection: ConnectionId) {
        self.connections.recheck_waiters(connection);
    }

    /// Examines up to `limit` of the waiters that [`Self::recheck_waiters`] marked, and fails the
    /// ones whose keys are not `allowed` (Authorization 10). Returns the number examined.
    pub fn deny_waiters(
        &mut self,
        now: Time,
        connection: ConnectionId,
        allowed: impl Fn(KeyRef<'_>) -> bool,
        limit: usize,
    ) -> usize {
        // Removing a waiter can grant its key to the waiters behind it. The batches go from newest
        // to oldest, so that those waiters have been examined by then.
        let unchecked = std::iter::from_fn(|| self.connections.pop_unchecked(connection));
        let mut waiters: Vec<_> = unchecked.take(limit).collect();
        let examined = waiters.len();

        waiters.retain(|&slot| !allowed(self.table.key(slot).as_ref()));
        waiters.reverse();
        self.reject(now, waiters, RejectReason::Denied);

        examined
    }

    /// Sends an error to each waiter, and removes the waiters unless the node is shutting down.
    fn reject(&mut self, now: Time, waiters: Vec<RequestSlot>, reason: RejectReason) {
        // Removing a waiter serves its queue, which could grant the key to another of these
        // waiters. An unbound waiter is granted nothing, so reply to and unbind all of them first.
        for &slot in &waiters {
            self.complete(slot, WaitOutcome::Rejected(reason));
        }

        if reason != RejectReason::ShuttingDown {
            for slot in waiters {
                self.finish(now, slot, EndedBy::Node);
            }
        }
    }

    /// Processes up to `limit` waiters of closed connections, and returns their number.
    pub(super) fn unbind_closing(&mut self, now: Time, limit: usize) -> usize {
        for count in 0..limit {
            match self.connections.pop_closing_waiter() {
                Some((slot, grace_end)) => self.await_retry(now, slot, grace_end),
                None => return count,
            }
        }
        limit
    }

    /// Keeps a disconnected waiter's position until `grace_end`. A waiter without a request ID
    /// cannot be retried, so it is removed at once (Locks 8).
    pub(super) fn await_retry(&mut self, now: Time, slot: RequestSlot, grace_end: Time) {
        if self.table.request_id(slot).is_some() {
            self.set_timer(now, slot, grace_end);
        } else {
            self.record_failed_wait(now, slot, WaitFailure::Disconnected);
            self.finish(now, slot, EndedBy::Node);
        }
    }
}
