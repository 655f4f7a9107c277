//! Failure detection for one socket: when to ping and when to give up.

use crate::time::{MILLISECOND, Micros, SECOND, Timestamp};

/// The idle time, in either direction, before a ping. Also the time allowed for a response.
const PING_INTERVAL: Micros = 5 * SECOND;
/// Replaces [`PING_INTERVAL`] while a request is in flight.
pub(crate) const BUSY_PING_INTERVAL: Micros = SECOND;
/// Replaces [`BUSY_PING_INTERVAL`] for a call that is running out of time. Both intervals together
/// stay below the second that the call allows for a reply.
const HURRIED_PING_INTERVAL: Micros = 400 * MILLISECOND;
/// The server's idle timeout. Only a process that was paused sees a silence this long.
const MAX_SILENCE: Micros = 15 * SECOND;

/// Tracks the traffic on a socket.
#[derive(Default)]
pub(crate) struct Liveness {
    last_sent: Timestamp,
    last_received: Timestamp,
    /// When the last ping was sent, if nothing has been received since.
    pinged_at: Option<Timestamp>,
    /// Whether to ping at once, however recent the traffic is.
    ping_requested: bool,
    in_flight: usize,
    busy_since: Timestamp,
    /// When a call asked for a quick verdict, if nothing has been received since.
    hurried_at: Option<Timestamp>,
}

impl Liveness {
    pub(crate) fn on_send(&mut self, now: Timestamp) {
        self.last_sent = now;
    }

    pub(crate) fn on_ping(&mut self, now: Timestamp) {
        self.ping_requested = false;
        self.pinged_at.get_or_insert(now);
    }

    /// Makes a ping due. It follows all the requests that are sent before the next timeout.
    pub(crate) fn request_ping(&mut self) {
        self.ping_requested = true;
    }

    /// Shortens the intervals until something is received.
    pub(crate) fn hurry(&mut self, now: Timestamp) {
        self.hurried_at.get_or_insert(now);
    }

    /// Any byte counts as a response to a ping, since the pong may be behind a long reply.
    pub(crate) fn on_receive(&mut self, now: Timestamp) {
        self.last_received = now;
        self.pinged_at = None;
        self.hurried_at = None;
    }

    pub(crate) fn add_request(&mut self, now: Timestamp) {
        if self.is_idle() {
            self.busy_since = now;
        }
        self.in_flight += 1;
    }

    pub(crate) fn remove_request(&mut self) {
        self.in_flight -= 1;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    /// Returns whether to give up instead of pinging, now that the deadline has passed.
    pub(crate) fn has_failed(&self, now: Timestamp) -> bool {
        (self.pinged_at.is_some() && !self.ping_requested) || self.silent_for(now) >= MAX_SILENCE
    }

    pub(crate) fn silent_for(&self, now: Timestamp) -> Micros {
        now - self.last_received
    }

    /// Returns when the pending ping times out or, if there is none, when to send one.
    pub(crate) fn deadline(&self) -> Timestamp {
        if self.ping_requested {
            return self.last_sent;
        }
        let last_traffic = self.last_sent.min(self.last_received);
        let idle = self.pinged_at.unwrap_or(last_traffic) + PING_INTERVAL;
        if self.is_idle() {
            return idle;
        }
        let after = |since: Timestamp, interval: Micros| match self.pinged_at {
            Some(at) => at.max(since + interval) + interval,
            None => self.last_received.max(since) + interval,
        };
        let busy = idle.min(after(self.busy_since, BUSY_PING_INTERVAL));
        self.hurried_at
            .map_or(busy, |at| busy.min(after(at, HURRIED_PING_INTERVAL)))
    }
}
