//! The delivery policy for acquires and queries: resend only after an attempt fails.
//!
//! A call gets one attempt per seed connection and then keeps retrying for `retry_for`. A
//! connection opened before the call may be half-open, so its failure never consumes the last
//! attempt. A failover resets the count.
//!
//! A server restart breaks all connections together and would use up the attempts at once. So
//! before giving up, the policy checks whether the server is restarting. If it is, the call waits
//! for a connection as a new call would.

use super::connection::{Connection, Failure};
use super::errors;
use super::exchange::{Action, Exchange, RouteState, Trigger};
use super::pool::{MIN_RECONNECT_DELAY, Pool};
use super::router::{Route, Router};
use super::time::{MAX_DURATION, MILLISECOND, Micros, SECOND};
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
            retry_for: MAX_DURATION,
            ..self
        }
    }
}

#[derive(Default)]
pub(super) struct Retry {
    config: RetryConfig,
    /// Connections up to this generation predate the attempts that are being counted. `None` from a
    /// reset of the count until the next attempt.
    generation: Option<u64>,
    /// The pool's failover count when it was last checked.
    failovers: u64,
    failed_attempts: usize,
    /// The last failure at each address, for the error message.
    failures: BTreeMap<Address, Failure>,
    /// Since when the request has had no connection. Cleared when it is sent.
    waiting_since: Option<Micros>,
    /// The end of `retry_for`, once the attempts are exhausted.
    retry_deadline: Option<Micros>,
    /// After this time, a server restart no longer resets the attempt count.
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
            generation: Some(pool.generation()),
            failovers: pool.failovers(),
            ..Retry::default()
        }
    }

    pub(super) fn deadline(&self, exchange: &Exchange, now: Micros) -> Option<Micros> {
        if exchange.state != RouteState::AwaitingAny {
            return exchange.backoff_deadline();
        }
        let since = self.waiting_since?;
        let Some(deadline) = [
            Some(since + self.config.connect_timeout),
            self.retry_deadline,
        ]
        .into_iter()
        .flatten()
        .find(|deadline| *deadline > now) else {
            // The call ends when every seed has been attempted.
            return Some(now + MIN_RECONNECT_DELAY);
        };
        // Back off during a long outage, but do not give up on the basis of an old attempt.
        let delay = (now.saturating_sub(since) / 4).min((deadline - now) / 2);
        Some(deadline.min(now + delay.max(MIN_RECONNECT_DELAY)))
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
            self.reset_budget();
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
                self.record_failure(&router.pool[slot]);
                // The server is down, so the earlier attempts failed because it is restarting.
                let outage = self.failed_attempts > 0
                    && !router.pool.is_any_up()
                    && self.start_restart_grace(now);
                if router.pool[slot].is_seed && (self.awaiting_reconnect || outage) {
                    self.reset_attempts();
                }
                self.keep_waiting(&router.pool, now)
            }
            Trigger::Disconnected {
                connection: ConnectionId { slot, generation },
                accepted,
            } => {
                self.record_failure(&router.pool[slot]);
                self.count_failure(accepted, exchange);
                if self.generation.is_none_or(|newest| generation <= newest) {
                    // Keep an attempt for a new connection.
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
                self.generation.get_or_insert(router.pool.generation());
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
            pool.reconnect_seeds(MIN_RECONNECT_DELAY, now);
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
        // `+ 1` excludes the pool's immediate reconnect from `all_attempted_since`, because a
        // restarting server cannot be listening yet.
        self.waiting_since = Some(now + 1);
        if self.has_attempts_left(pool) {
            return self.route(exchange, router, now);
        }
        if pool.is_seed_up() {
            return self.retry_later(exchange, pool, now);
        }
        if !self.start_restart_grace(now) {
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
                // The server did not restart, so the failed attempts count.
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
        if self.config.retry_for > 0 || !self.start_restart_grace(now) {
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

    fn record_failure(&mut self, connection: &Connection) {
        if let Some(failure) = connection.failure() {
            self.failures
                .insert(connection.address.clone(), failure.clone());
        }
    }

    /// Counts a failed attempt. If the active node had `accepted` the request, first resets the
    /// budget, so that a long wait survives any number of unrelated disconnects.
    fn count_failure(&mut self, accepted: bool, exchange: &mut Exchange) {
        if accepted {
            self.reset_budget();
        }
        self.failed_attempts += 1;
        self.unreachable = None;
        exchange.redirects = 0;
    }

    pub(super) fn reset_budget(&mut self) {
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
        self.generation = None;
        self.awaiting_reconnect = false;
    }

    /// Starts the `retry_for` period unless it has started, and returns its deadline.
    fn start_retry_period(&mut self, now: Micros) -> Micros {
        *self
            .retry_deadline
            .get_or_insert(now + self.config.retry_for)
    }

    /// Starts the restart grace period unless it has started, and returns whether it is running.
    fn start_restart_grace(&mut self, now: Micros) -> bool {
        let limit = self.config.connect_timeout.max(self.config.retry_for);
        now < *self.restart_deadline.get_or_insert(now + limit)
    }
}
