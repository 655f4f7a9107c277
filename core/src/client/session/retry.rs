//! The delivery policy for acquires and queries: send once, and retry when that attempt fails.
//!
//! A call gets one attempt per seed connection and then keeps retrying for `retry_for`. A
//! connection from before the call may have been dead all along, so its loss never uses up the last
//! attempt. A failover resets the count.
//!
//! A server restart breaks all connections together and would use up the attempts at once. So
//! before giving up, the policy checks whether the server is restarting. If it is, the call waits
//! for a connection as a new call would.

use super::connection::Failure;
use super::errors;
use super::exchange::{Action, Exchange, RouteState, Trigger};
use super::pool::{Pool, REDIAL_DELAY};
use super::router::{Route, Router};
use super::time::{MILLISECOND, Micros, SECOND};
use super::types::{ConnectionId, Slot};
use crate::error::Error;
use crate::net::Address;
use std::collections::BTreeMap;

/// The delay between attempts during `retry_for`.
const RETRY_DELAY: Micros = 100 * MILLISECOND;
/// A server that accepts a new connection within this time did not restart. A restarting host may
/// drop the SYN instead of refusing it, and TCP retransmits that only after a second.
const RECONNECT_WINDOW: Micros = 500 * MILLISECOND;
/// A server that is shutting down closes its connections within this time of an `unavailable`.
const SHUTDOWN_WINDOW: Micros = 200 * MILLISECOND;
/// How long redirects to an unreachable node are tolerated before the attempt counts as failed.
const UNREACHABLE_TIMEOUT: Micros = 3 * SECOND;

#[derive(Clone, Copy, Default)]
pub(super) struct RetryConfig {
    pub(super) connect_timeout: Micros,
    pub(super) retry_for: Micros,
}

impl RetryConfig {
    /// Retries until the call is cancelled or every server rejects the client.
    pub(super) fn forever(self) -> Self {
        Self {
            retry_for: Micros::MAX / 4,
            ..self
        }
    }
}

#[derive(Default)]
pub(super) struct Retry {
    config: RetryConfig,
    /// The pool's generation when the call started.
    generation: u64,
    /// The pool's failover count when it was last checked.
    failovers: u64,
    failed_attempts: usize,
    /// The last failure at each address, for the error message.
    failures: BTreeMap<Address, Failure>,
    /// Since when the request has had no connection. Cleared when it is sent.
    waiting_since: Option<Micros>,
    /// The end of `retry_for`, once the attempts are exhausted.
    retry_deadline: Option<Micros>,
    /// After this time, restarts no longer excuse failed attempts.
    restart_deadline: Option<Micros>,
    /// The last connection broke, and the reconnect will show whether the server is restarting.
    awaiting_reconnect: bool,
    /// This connection returned `unavailable`. If it closes now, the server was shutting down.
    awaiting_shutdown: Option<ConnectionId>,
    /// Since when, and how often, the request has been redirected to an unreachable node.
    unreachable: Option<(Micros, u32)>,
}

impl Retry {
    pub(super) fn new(config: RetryConfig, pool: &Pool) -> Retry {
        Retry {
            config,
            generation: pool.generation(),
            failovers: pool.failovers(),
            ..Retry::default()
        }
    }

    pub(super) fn deadline(&self, exchange: &Exchange, now: Micros) -> Option<Micros> {
        if exchange.state != RouteState::AwaitingAny {
            return exchange.backoff_deadline();
        }
        let since = self.waiting_since?;
        // The reconnect delay grows with the length of the outage.
        let reconnect_at = now + (now.saturating_sub(since) / 4).max(REDIAL_DELAY);
        [reconnect_at, since + self.config.connect_timeout]
            .into_iter()
            .chain(self.retry_deadline)
            .filter(|deadline| *deadline > now)
            .min()
    }

    /// Returns whether the request is waiting for a server to become available.
    pub(super) fn is_awaiting_server(&self, exchange: &Exchange) -> bool {
        match exchange.state {
            RouteState::AwaitingAny => true,
            RouteState::Backoff { .. } => self.awaiting_shutdown.is_some(),
            _ => false,
        }
    }

    pub(super) fn connection_failed(&self, pool: &Pool) -> Error {
        errors::connection_failed(pool, |c| self.failures.get(&c.address).or(c.failure()))
    }

    pub(super) fn handle(
        &mut self,
        trigger: Trigger,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Micros,
    ) -> Action {
        if self.failovers != router.pool.failovers() {
            self.failovers = router.pool.failovers();
            self.forget_failures();
        }
        match trigger {
            Trigger::Ready | Trigger::Superseded => self.route(exchange, router, now),
            Trigger::Timeout => match exchange.state {
                RouteState::Backoff { until } if now >= until => self.resume(exchange, router, now),
                RouteState::AwaitingAny => self.reconnect(&mut router.pool, now),
                _ => Action::Wait,
            },
            Trigger::Connected(slot) => self.handle_connected(slot, exchange, router, now),
            Trigger::ConnectFailed(slot) => {
                // The server is down, so the earlier attempts failed because it is restarting.
                let outage = self.failed_attempts > 0
                    && !router.pool.is_any_up()
                    && self.tolerate_restart(now);
                if router.pool[slot].is_seed && (self.awaiting_reconnect || outage) {
                    self.reset_attempts();
                }
                self.keep_waiting(&router.pool, now)
            }
            Trigger::Disconnected {
                connection: ConnectionId { slot, generation },
                accepted,
            } => {
                let connection = &router.pool[slot];
                if let Some(failure) = connection.failure() {
                    self.failures
                        .insert(connection.address.clone(), failure.clone());
                }
                self.count_failure(accepted, exchange);
                if generation <= self.generation {
                    self.failed_attempts = self.failed_attempts.min(router.pool.seeds().len() - 1);
                }
                self.handle_disconnected(slot, exchange, router, now)
            }
            Trigger::Unavailable {
                slot,
                accepted,
                failure,
            } => {
                self.failures
                    .insert(router.pool[slot].address.clone(), failure);
                self.count_failure(accepted, exchange);
                self.handle_unavailable(slot, exchange, router, now)
            }
            Trigger::ActiveUnreachable => {
                let (since, count) = self.unreachable.get_or_insert((now, 0));
                if now >= *since + UNREACHABLE_TIMEOUT {
                    return self.fail_attempt(exchange, router, now);
                }
                *count += 1;
                exchange.back_off(*count, now);
                Action::Wait
            }
            Trigger::TooManyRedirects { slot, failure } => {
                self.failures
                    .insert(router.pool[slot].address.clone(), failure);
                self.fail_attempt(exchange, router, now)
            }
        }
    }

    /// Counts a failed attempt and starts the next one, if any is left.
    pub(super) fn fail_attempt(
        &mut self,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Micros,
    ) -> Action {
        self.count_failure(false, exchange);
        if self.has_attempts_left(&router.pool) {
            self.route(exchange, router, now)
        } else {
            self.retry_later(exchange, &router.pool, now)
        }
    }

    fn route(&mut self, exchange: &mut Exchange, router: &mut Router, now: Micros) -> Action {
        match exchange.route(router) {
            Route::Ready(slot) => {
                self.waiting_since = None;
                self.awaiting_reconnect = false;
                self.awaiting_shutdown = None;
                if router.pool.is_active(slot) {
                    self.unreachable = None;
                }
                Action::Send(slot)
            }
            Route::Connecting(slot) => {
                exchange.state = RouteState::AwaitingActive(slot);
                Action::Wait
            }
            Route::Unavailable => {
                exchange.state = RouteState::AwaitingAny;
                self.waiting_since.get_or_insert(now);
                self.reconnect(&mut router.pool, now)
            }
        }
    }

    /// Reconnects early, because the pool's regular reconnect interval could outlast the call.
    fn reconnect(&mut self, pool: &mut Pool, now: Micros) -> Action {
        let action = self.keep_waiting(pool, now);
        if matches!(action, Action::Wait) {
            pool.reconnect_seeds(REDIAL_DELAY, now);
        }
        action
    }

    /// Waits until every seed has been attempted and `connect_timeout` and `retry_for` have passed.
    fn keep_waiting(&mut self, pool: &Pool, now: Micros) -> Action {
        let Some(since) = self
            .waiting_since
            .filter(|since| pool.all_attempted_since(*since))
        else {
            return Action::Wait;
        };
        if let Some(error) = errors::rejected_by_all(pool) {
            return Action::Fail(error);
        }
        if now < since + self.config.connect_timeout || now < self.start_retry_period(now) {
            return Action::Wait;
        }
        self.give_up(pool)
    }

    fn handle_disconnected(
        &mut self,
        slot: Slot,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Micros,
    ) -> Action {
        let pool = &router.pool;
        // Exclude the reconnect that starts at this instant: it is too early for a restart.
        self.waiting_since = Some(now + 1);
        if self.has_attempts_left(pool) {
            return self.route(exchange, router, now);
        }
        if pool.is_seed_up() {
            return self.retry_later(exchange, pool, now);
        }
        if !self.tolerate_restart(now) {
            return self.give_up(pool);
        }
        if pool.is_any_up() {
            // All seeds are down, but a discovered node can take the request.
            self.reset_attempts();
            return self.route(exchange, router, now);
        }
        if pool[slot].is_leaving() {
            self.reset_attempts();
        } else {
            self.awaiting_reconnect = true;
        }
        exchange.state = RouteState::AwaitingAny;
        Action::Wait
    }

    fn handle_connected(
        &mut self,
        slot: Slot,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Micros,
    ) -> Action {
        let connection = &router.pool[slot];
        if self.awaiting_reconnect && connection.is_seed {
            let prompt = self
                .waiting_since
                .is_none_or(|since| now < since + RECONNECT_WINDOW);
            if prompt && !connection.is_leaving() && !connection.node_changed {
                // The server was up all along, so the failed attempts count.
                return self.retry_later(exchange, &router.pool, now);
            }
            self.reset_attempts();
        }
        self.route(exchange, router, now)
    }

    fn handle_unavailable(
        &mut self,
        slot: Slot,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Micros,
    ) -> Action {
        // The seeds may all be on the minority side of a partition, so discovered nodes count too.
        let established = router.pool.iter().filter(|c| c.is_up()).count();
        if self.has_attempts_left(&router.pool) || self.failed_attempts < established {
            return self.route(exchange, router, now);
        }
        if self.config.retry_for > 0 || !self.tolerate_restart(now) {
            return self.retry_later(exchange, &router.pool, now);
        }
        self.awaiting_shutdown = Some(router.pool[slot].id);
        exchange.state = RouteState::Backoff {
            until: now + SHUTDOWN_WINDOW,
        };
        Action::Wait
    }

    /// Continues after a backoff.
    fn resume(&mut self, exchange: &mut Exchange, router: &mut Router, now: Micros) -> Action {
        if let Some(connection) = self.awaiting_shutdown.take() {
            if router.pool.is_open(connection) {
                return self.retry_later(exchange, &router.pool, now);
            }
            self.reset_attempts();
        }
        self.route(exchange, router, now)
    }

    /// Schedules an extra attempt if `retry_for` allows it, and fails otherwise.
    fn retry_later(&mut self, exchange: &mut Exchange, pool: &Pool, now: Micros) -> Action {
        self.awaiting_reconnect = false;
        let deadline = self.start_retry_period(now);
        if now >= deadline {
            return self.give_up(pool);
        }
        exchange.state = RouteState::Backoff {
            until: deadline.min(now + RETRY_DELAY),
        };
        Action::Wait
    }

    fn give_up(&self, pool: &Pool) -> Action {
        Action::Fail(errors::rejected_by_all(pool).unwrap_or_else(|| self.connection_failed(pool)))
    }

    /// If the active node had `accepted` the request, earlier failures are forgotten. This lets a
    /// long wait survive any number of unrelated disconnects.
    fn count_failure(&mut self, accepted: bool, exchange: &mut Exchange) {
        if accepted {
            self.forget_failures();
        }
        self.failed_attempts += 1;
        self.unreachable = None;
        exchange.redirects = 0;
    }

    pub(super) fn forget_failures(&mut self) {
        self.reset_attempts();
        self.retry_deadline = None;
        self.restart_deadline = None;
        self.awaiting_shutdown = None;
        self.unreachable = None;
    }

    fn has_attempts_left(&self, pool: &Pool) -> bool {
        self.failed_attempts < pool.seeds().len()
    }

    fn reset_attempts(&mut self) {
        self.failed_attempts = 0;
        self.awaiting_reconnect = false;
    }

    /// Returns the end of `retry_for`, counted from the first call.
    fn start_retry_period(&mut self, now: Micros) -> Micros {
        *self
            .retry_deadline
            .get_or_insert(now + self.config.retry_for)
    }

    /// Returns whether the call may still wait for a restart, counted from the first call.
    fn tolerate_restart(&mut self, now: Micros) -> bool {
        let limit = self.config.connect_timeout.max(self.config.retry_for);
        now < *self.restart_deadline.get_or_insert(now + limit)
    }
}
