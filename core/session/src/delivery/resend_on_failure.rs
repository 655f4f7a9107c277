//! The delivery policy for acquires, attaches and queries: resend only after an attempt fails.
//!
//! A call retries on the next connection, at once and later with a backoff. It fails once it has
//! made one attempt per connection, *and* `retry_for` has passed, without reaching an active node
//! (Clients 5). An attempt fails if its connection breaks, if the node replies `unavailable`, or if
//! its redirects loop or lead to an unreachable node. Without a connection, the failed dials count.
//!
//! The number of failed attempts and the time since the first failure make up the call's
//! [`Outage`]. The outage and the backoff both end after a failover, and when the active node has
//! [accepted](Pool::has_accepted) a retry. A queued request gets no reply, so each retry during an
//! outage is followed by a ping, whose pong shows the acceptance.
//!
//! A node also answers pings while it only defers requests. So if it declines an accepted request
//! after all, the backoff continues. For a call that may not wait, the outage continues too.
//!
//! A call that may wait is more patient in two ways:
//!
//! - A stalled connection may only be slow, and the call has a place in a queue to lose. It stays
//!   until the connection answers or fails, or another connection proves faster. A call that may
//!   not wait fails once the stall has lasted for `retry_for`.
//! - A *silent* dial, which gets no answer for [`SILENT_DIAL`], is slow to fail. That time does not
//!   count towards `retry_for`.

use crate::delivery::errors;
use crate::delivery::exchange::{Delivery, Exchange, RouteState, Trigger};
use crate::delivery::router::{Route, Router};
use crate::durations::{BUSY_PING_INTERVAL, MIN_RECONNECT_DELAY, SILENT_DIAL, STALL_DELAY};
use crate::error::Error;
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
    /// The start of `retry_for` for a call that may wait, if the outage began with a failed dial.
    /// It is the time of that failure if the dial was silent, and otherwise `since`.
    retry_starts_at: Option<Timestamp>,
    failed_attempts: u32,
    /// Whether a call that retries forever has logged this outage.
    logged: bool,
}

/// The retry state of one call.
pub(crate) struct ResendOnFailure {
    config: RetryConfig,
    /// Whether the server may queue the request instead of answering at once.
    may_wait: bool,
    /// The end of the call's wait, which also ends `retry_for`.
    wait_deadline: Option<Timestamp>,
    /// For a call that may not wait, when to check whether its connection has stalled for too long.
    stall_check_at: Option<Timestamp>,
    outage: Option<Outage>,
    /// The failed attempts that determine the backoff. Unlike [`Outage::failed_attempts`], this
    /// count continues if the active node accepts a request and then declines it.
    backoff_failures: u32,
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
            backoff_failures: 0,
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
    fn retry_ends_at(&self, now: Timestamp) -> Timestamp {
        let start = self
            .outage
            .map_or(now, |outage| outage.retry_starts_at.unwrap_or(outage.since));
        let end = start + self.config.retry_for;
        self.wait_deadline.map_or(end, |deadline| end.min(deadline))
    }

    /// Returns when the policy needs a [`Trigger::Timeout`]: to check for a stall, to end a
    /// backoff, or to redial while the call has no connection.
    pub(crate) fn deadline(&self, exchange: &Exchange, now: Timestamp) -> Option<Timestamp> {
        if exchange.current().is_some() {
            return self.stall_check_at;
        }
        if exchange.state != RouteState::AwaitingAny {
            return exchange.backoff_deadline();
        }

        // Redial after a quarter of the outage so far, and thus less often as it continues. Towards
        // the end of `retry_for`, wait at most half the remaining time, so that the call does not
        // fail on the basis of an old dial.
        let since = self.outage?.since;
        let mut delay = (now - since) / 4;
        let until_end = self.retry_ends_at(now) - now;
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
            // Detecting a dead connection takes seconds, in which the server may have recovered. So
            // date the failure to the transmission. If that was sent before `retry_for` ended, the
            // call gets another attempt.
            (Trigger::Disconnected { sent_at }, _) => {
                self.fail_attempt(sent_at, exchange, router, now)
            }
            (Trigger::Declined | Trigger::ActiveUnreachable, _) => {
                self.fail_attempt(now, exchange, router, now)
            }
        }
    }

    /// Ends the outage and the backoff after a failover, or if the active node has accepted the
    /// request and not declined it afterwards. A decline ends at most the outage. Clears
    /// [`Exchange::accepted`].
    fn reset_if_progressed(&mut self, trigger: &Trigger, exchange: &mut Exchange, pool: &Pool) {
        if exchange.accepted {
            exchange.accepted = false;
            match trigger {
                // A request that may not wait is never queued. The node has only deferred it before
                // declining it, which is no progress.
                Trigger::Declined if !self.may_wait => {}
                // The request may have been queued, which ends the outage. It may also have been
                // deferred, so keep the backoff.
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
            let retry_starts_at = if was_silent { now } else { outage.since };
            outage.retry_starts_at.get_or_insert(retry_starts_at);
        }
    }

    /// Counts a failed attempt, which shows that no node was active at `observed_at`. Then fails
    /// the call if its attempts and `retry_for` are used up, or else retries at once or after a
    /// backoff.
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

        let min_attempts = router.pool.min_attempts();
        if outage.failed_attempts >= min_attempts
            && observed_at >= self.retry_ends_at(now)
            && let Some(error) = self.error_or_warn(&mut router.pool, now)
        {
            return Delivery::Fail(error);
        }

        // The backoff starts once there has been one attempt per connection.
        self.backoff_failures = self.backoff_failures.saturating_add(1);
        let Some(extra) = self.backoff_failures.checked_sub(min_attempts) else {
            return self.route(exchange, router, now);
        };
        exchange.back_off(extra + 1, now);
        Delivery::Wait
    }

    /// Ends the outage and the backoff, because the call has reached an active node.
    pub(crate) fn reset(&mut self) {
        self.outage = None;
        self.backoff_failures = 0;
    }

    pub(crate) fn connection_failed(&self, pool: &Pool, now: Timestamp) -> Error {
        errors::connection_failed(pool, self.outage.map_or(now, |outage| outage.since))
    }

    /// Adds a remark about `retry_for` to a `ConnectionFailed` error, for a caller who expected the
    /// call to wait longer.
    pub(crate) fn explain(&self, error: Error) -> Error {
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
            retry_starts_at: None,
            failed_attempts: 0,
            logged: false,
        })
    }

    /// Chooses a connection for the next attempt, or puts the exchange into the state of waiting
    /// for a connection.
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
                    // A queued request gets no reply. Follow it with a ping, whose pong shows that
                    // the node has accepted the request and that the outage is over.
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
    /// pings the other connections to find a faster one. They need time to answer, so the limit is
    /// at least [`STALL_DELAY`].
    fn stall_limit(&self) -> Micros {
        self.config.retry_for.max(STALL_DELAY)
    }

    /// Fails a call that may not wait once its connection has been stalled for too long. Otherwise
    /// schedules the next check.
    fn check_stall(&mut self, exchange: &Exchange, pool: &Pool, now: Timestamp) -> Delivery {
        let Some(sent) = exchange.current() else {
            return Delivery::Wait;
        };
        if self.stall_check_at.is_none() {
            return Delivery::Wait;
        }

        let count_from = match pool[sent.connection.slot].blocking_since() {
            // A ping for another purpose can make the connection stall early, which must not
            // shorten the call's time. So count from the time at which this request's own ping
            // would have become late, if that is later.
            Some(at) if at > sent.sent_at => {
                at.max(sent.sent_at + BUSY_PING_INTERVAL + STALL_DELAY)
            }
            // The connection was already stalled when the request was sent.
            Some(_) => sent.sent_at,
            // The connection is not stalled, so check again after a whole limit.
            None => now,
        };

        let fails_at = count_from + self.stall_limit();
        if now >= fails_at {
            return Delivery::Fail(errors::connection_failed(pool, sent.sent_at));
        }

        self.stall_check_at = Some(fails_at);
        Delivery::Wait
    }

    /// Redials and waits for a connection. Failed dials count as the call's attempts, so it fails
    /// once every seed has failed and `retry_for` has passed, or at once if every seed rejects the
    /// client.
    fn await_connection(&mut self, pool: &mut Pool, now: Timestamp) -> Delivery {
        let since = self.ensure_outage(now).since;
        if pool.all_failed_since(since) {
            if pool.seeds().iter().all(Connection::is_rejected)
                && let Some(error) = errors::rejected_by_all(pool)
            {
                return Delivery::Fail(error);
            }
            if now >= self.retry_ends_at(now)
                && let Some(error) = self.error_or_warn(pool, now)
            {
                return Delivery::Fail(error);
            }
        }

        // The pool's regular reconnect interval could outlast the call, so redial now.
        pool.reconnect_early(MIN_RECONNECT_DELAY, now);
        if now >= since + SILENT_DIAL {
            pool.replace_silent_dial(now);
        }
        Delivery::Wait
    }

    /// Returns the error to fail with. For a call that retries forever, logs the error once per
    /// outage and returns `None`.
    fn error_or_warn(&mut self, pool: &mut Pool, now: Timestamp) -> Option<Error> {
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
