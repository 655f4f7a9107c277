//! The delivery policy for acquires, attaches and queries: resend only after an attempt fails.
//!
//! A call retries on the next connection, at once and later with a backoff. It fails once it has
//! made one attempt per connection, *and* `retry_for` has passed, without reaching an active node
//! (Clients 5). An attempt fails if its connection breaks, if the node replies `unavailable`, or if
//! its redirects loop or lead to an unreachable node. Without a connection, the failed dials count.
//!
//! Both counts restart after a failover, and when the active node answers a ping that follows a
//! retry. The backoff continues if that node then declines the request, because it also answers
//! pings while it defers requests. For a call that may not wait, both counts then continue too.
//!
//! A call that may wait is more patient in two ways:
//!
//! - A stalled connection may only be slow, and the call has a place in a queue to lose. It stays
//!   until the connection answers, fails or is overtaken. Other calls stay for `retry_for`.
//! - The time that a silent dial takes to fail does not count towards `retry_for`.

use crate::delivery::errors;
use crate::delivery::exchange::{Delivery, Exchange, RouteState, Trigger};
use crate::delivery::router::{Route, Router};
use crate::durations::{BUSY_PING_INTERVAL, MIN_RECONNECT_DELAY, SILENT_DIAL, STALL_DELAY};
use crate::error::{Error, ErrorKind};
use crate::log::{LogLevel, LogRecord};
use crate::option_name::option;
use crate::pool::Pool;
use crate::pool::connection::Connection;
use crate::time::{Micros, Timestamp, seconds};

/// How long a call keeps trying to reach an active node.
#[derive(Clone, Copy)]
pub(crate) struct RetryConfig {
    pub(crate) retry_for: Micros,
    /// Whether to log the error and continue, instead of failing.
    pub(crate) forever: bool,
}

impl RetryConfig {
    /// Retries until the call is cancelled or every server rejects the client.
    pub(crate) fn forever(self) -> Self {
        Self {
            forever: true,
            ..self
        }
    }
}

/// A period in which a call has not reached an active node.
#[derive(Clone, Copy)]
struct Outage {
    since: Timestamp,
    /// For a waiting call that had no connection to start with, when its first dial timed out, or
    /// `since` if that dial failed promptly.
    detected_at: Option<Timestamp>,
    failed_attempts: u32,
    /// Whether a call that retries forever has logged this outage.
    logged: bool,
}

/// The retry state of one call.
pub(crate) struct ResendOnFailure {
    config: RetryConfig,
    may_wait: bool,
    /// The end of the call's wait, which also ends `retry_for`.
    wait_deadline: Option<Timestamp>,
    /// For a call that may not wait, when to check whether its connection has stalled for too long.
    stall_check_at: Option<Timestamp>,
    outage: Option<Outage>,
    /// The failed attempts that determine the backoff. Unlike the outage, they can outlast a pong.
    failures: u32,
    /// The pool's failover count when it was last checked.
    failovers: u64,
}

impl ResendOnFailure {
    pub(crate) fn new(config: RetryConfig, pool: &Pool) -> ResendOnFailure {
        ResendOnFailure {
            config,
            may_wait: config.forever,
            wait_deadline: None,
            stall_check_at: None,
            outage: None,
            failures: 0,
            failovers: pool.nodes.failovers,
        }
    }

    /// Adapts the policy to a call that may wait in a queue, until `deadline` if there is one.
    pub(crate) fn waiting(self, deadline: Option<Timestamp>) -> ResendOnFailure {
        ResendOnFailure {
            may_wait: true,
            wait_deadline: deadline,
            ..self
        }
    }

    /// Returns when `retry_for` ends, if the outage starts now or has already started.
    fn ends_at(&self, now: Timestamp) -> Timestamp {
        let start = self
            .outage
            .map_or(now, |outage| outage.detected_at.unwrap_or(outage.since));
        let end = start + self.config.retry_for;
        self.wait_deadline.map_or(end, |deadline| end.min(deadline))
    }

    /// Returns when the policy needs a [`Trigger::Timeout`].
    pub(crate) fn deadline(&self, exchange: &Exchange, now: Timestamp) -> Option<Timestamp> {
        if exchange.current().is_some() {
            return self.stall_check_at;
        }
        if exchange.state != RouteState::AwaitingAny {
            return exchange.backoff_deadline();
        }

        // Reconnect less often as the outage continues, but more often again towards its deadline,
        // so that the call does not fail on the basis of an old attempt.
        let since = self.outage?.since;
        let mut delay = (now - since) / 4;
        let until_end = self.ends_at(now) - now;
        if until_end > 0 {
            delay = delay
                .min(until_end / 2)
                .max(MIN_RECONNECT_DELAY)
                .min(until_end);
        } else {
            delay = delay.max(MIN_RECONNECT_DELAY);
        }

        // Wake up in time to replace a silent dial.
        let until_silent = since + SILENT_DIAL - now;
        if until_silent > 0 {
            delay = delay.min(until_silent);
        }
        Some(now + delay)
    }

    /// Decides whether to send the request, to wait or to fail.
    pub(crate) fn handle(
        &mut self,
        trigger: Trigger,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Timestamp,
    ) -> Delivery {
        self.reset_if_progressed(&trigger, exchange, &router.pool);

        match (trigger, exchange.state) {
            (Trigger::Ready | Trigger::Superseded, _) => self.route(exchange, router, now),
            (Trigger::Timeout, RouteState::Backoff { until }) if now >= until => {
                self.route(exchange, router, now)
            }
            (Trigger::Timeout, RouteState::AwaitingAny) => {
                self.await_connection(&mut router.pool, now)
            }
            (Trigger::Timeout, RouteState::Sent) => self.check_stall(exchange, &router.pool, now),
            (Trigger::ConnectFailed, RouteState::AwaitingAny) => {
                self.record_failed_dial(now);
                self.await_connection(&mut router.pool, now)
            }
            (Trigger::Timeout | Trigger::ConnectFailed, _) => Delivery::Wait,
            // Detecting a dead connection takes seconds, in which the server may have recovered.
            (Trigger::Disconnected { sent_at }, _) => {
                self.fail_attempt(sent_at, exchange, router, now)
            }
            (Trigger::Declined | Trigger::ActiveUnreachable, _) => {
                self.fail_attempt(now, exchange, router, now)
            }
        }
    }

    fn reset_if_progressed(&mut self, trigger: &Trigger, exchange: &mut Exchange, pool: &Pool) {
        if exchange.accepted {
            exchange.accepted = false;
            match trigger {
                // The node cannot have queued it, so it has only deferred it.
                Trigger::Declined if !self.may_wait => {}
                Trigger::Declined => self.outage = None,
                _ => self.reset(),
            }
        }

        if self.failovers != pool.nodes.failovers {
            self.failovers = pool.nodes.failovers;
            self.reset();
        }
    }

    /// Decides from the first failed dial of a waiting call when its `retry_for` starts.
    fn record_failed_dial(&mut self, now: Timestamp) {
        if self.may_wait
            && let Some(outage) = &mut self.outage
            && outage.failed_attempts == 0
        {
            let was_silent = now >= outage.since + SILENT_DIAL;
            let detected_at = if was_silent { now } else { outage.since };
            outage.detected_at.get_or_insert(detected_at);
        }
    }

    /// Counts an attempt which shows that no node was active at `observed_at`, and starts the next.
    pub(crate) fn fail_attempt(
        &mut self,
        observed_at: Timestamp,
        exchange: &mut Exchange,
        router: &mut Router,
        now: Timestamp,
    ) -> Delivery {
        exchange.redirects = 0;
        let outage = self.ensure_outage(now);
        outage.failed_attempts = outage.failed_attempts.saturating_add(1);

        let connections = router.pool.connection_count();
        if outage.failed_attempts >= connections
            && observed_at >= self.ends_at(now)
            && let Some(error) = self.give_up(&mut router.pool, now)
        {
            return Delivery::Fail(error);
        }

        // The backoff starts once there has been one attempt per connection.
        self.failures = self.failures.saturating_add(1);
        let Some(extra) = self.failures.checked_sub(connections) else {
            return self.route(exchange, router, now);
        };
        exchange.back_off(extra + 1, now);
        Delivery::Wait
    }

    /// Ends the outage and the backoff, because the call has reached an active node.
    pub(crate) fn reset(&mut self) {
        self.outage = None;
        self.failures = 0;
    }

    pub(crate) fn connection_failed(&self, pool: &Pool, now: Timestamp) -> Error {
        errors::connection_failed(pool, self.outage.map_or(now, |outage| outage.since))
    }

    /// Names the option that ended a call, for a caller who expected it to wait longer.
    pub(crate) fn explain(&self, error: Error) -> Error {
        if *error.kind() != ErrorKind::ConnectionFailed {
            return error;
        }
        let name = option("retry_for");
        let time = seconds(self.config.retry_for);
        error.with_remark(format_args!(
            "gave up after {time}s, which {name} can extend"
        ))
    }

    /// Returns the current outage, which starts at `now` if there is none.
    fn ensure_outage(&mut self, now: Timestamp) -> &mut Outage {
        self.outage.get_or_insert(Outage {
            since: now,
            detected_at: None,
            failed_attempts: 0,
            logged: false,
        })
    }

    fn route(&mut self, exchange: &mut Exchange, router: &mut Router, now: Timestamp) -> Delivery {
        match exchange.route(router) {
            Route::Ready(slot) => {
                // An outage without a failed attempt was only a lack of connections.
                if self
                    .outage
                    .is_some_and(|outage| outage.failed_attempts == 0)
                {
                    self.outage = None;
                }

                self.stall_check_at = (!self.may_wait).then(|| now + self.stall_limit());
                if self.outage.is_some() {
                    // A queued request gets no reply, so only a pong can end the outage.
                    router.pool[slot].stream.liveness.request_ping();
                }
                Delivery::Send(slot)
            }
            Route::Connecting(slot) => {
                exchange.state = RouteState::AwaitingActive(slot);
                Delivery::Wait
            }
            Route::Unavailable => {
                exchange.state = RouteState::AwaitingAny;
                self.await_connection(&mut router.pool, now)
            }
        }
    }

    /// Returns how long a call that may not wait stays on a stalled connection. Meanwhile the pool
    /// makes the attempts on the other connections, which need time to answer their pings.
    fn stall_limit(&self) -> Micros {
        self.config.retry_for.max(STALL_DELAY)
    }

    /// Fails a call that may not wait once its connection has been stalled for too long.
    fn check_stall(&mut self, exchange: &Exchange, pool: &Pool, now: Timestamp) -> Delivery {
        let Some(sent) = exchange.current() else {
            return Delivery::Wait;
        };
        if self.stall_check_at.is_none() {
            return Delivery::Wait;
        }

        let count_from = match pool[sent.connection.slot].blocking_since() {
            // An early ping makes a connection stall sooner, which must not shorten a call's time.
            Some(at) if at > sent.sent_at => {
                at.max(sent.sent_at + BUSY_PING_INTERVAL + STALL_DELAY)
            }
            Some(_) => sent.sent_at,
            None => now,
        };

        let limit = count_from + self.stall_limit();
        if now >= limit {
            return Delivery::Fail(errors::connection_failed(pool, sent.sent_at));
        }

        self.stall_check_at = Some(limit);
        Delivery::Wait
    }

    /// Waits for a connection, or fails the call once every seed has failed and `retry_for` has
    /// passed. Failed dials count as its attempts.
    fn await_connection(&mut self, pool: &mut Pool, now: Timestamp) -> Delivery {
        let since = self.ensure_outage(now).since;
        if pool.all_failed_since(since) {
            if pool.seeds().iter().all(Connection::is_rejected)
                && let Some(error) = errors::rejected_by_all(pool)
            {
                return Delivery::Fail(error);
            }
            if now >= self.ends_at(now)
                && let Some(error) = self.give_up(pool, now)
            {
                return Delivery::Fail(error);
            }
        }

        // The pool's regular reconnect interval could outlast the call.
        pool.reconnect_early(MIN_RECONNECT_DELAY, now);
        if now >= since + SILENT_DIAL {
            pool.replace_silent_dial(now);
        }
        Delivery::Wait
    }

    /// Returns the error to fail with. A call that retries forever logs it instead, once.
    fn give_up(&mut self, pool: &mut Pool, now: Timestamp) -> Option<Error> {
        let error = self.connection_failed(pool, now);
        if !self.config.forever {
            return Some(errors::rejected_by_all(pool).unwrap_or(error));
        }

        let outage = self.ensure_outage(now);
        if !outage.logged {
            outage.logged = true;
            let message = format!("{error}; still retrying");
            pool.log(LogRecord::new(LogLevel::Warn, "outage", &message));
        }
        None
    }
}
