//! Failure detection for one socket: when to ping and when to give up.

use crate::time::{Micros, SECOND, Timestamp};

/// The idle time, in either direction, before a ping. Also the time allowed for a response.
const PING_INTERVAL: Micros = 5 * SECOND;
/// Replaces [`PING_INTERVAL`] while an urgent request is in flight.
const URGENT_PING_INTERVAL: Micros = SECOND;
/// The server's idle timeout. Only a process that was paused sees a silence this long.
const MAX_SILENCE: Micros = 15 * SECOND;

/// Tracks the traffic on a socket.
///
/// A request is *urgent* if a healthy server replies immediately. That is every request except an
/// acquire or observation that may wait.
#[derive(Default)]
pub(crate) struct Liveness {
    last_sent: Timestamp,
    last_received: Timestamp,
    /// When the last ping was sent, if nothing has been received since.
    pinged_at: Option<Timestamp>,
    /// Whether to ping at once, however recent the traffic is.
    ping_requested: bool,
    in_flight: usize,
    urgent: usize,
    urgent_since: Timestamp,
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

    /// Any byte counts as a response to a ping, since the pong may be behind a long reply.
    pub(crate) fn on_receive(&mut self, now: Timestamp) {
        self.last_received = now;
        self.pinged_at = None;
    }

    pub(crate) fn add_request(&mut self, urgent: bool, now: Timestamp) {
        if urgent && self.urgent == 0 {
            self.urgent_since = now;
        }
        self.in_flight += 1;
        self.urgent += usize::from(urgent);
    }

    pub(crate) fn remove_request(&mut self, urgent: bool) {
        self.in_flight -= 1;
        self.urgent -= usize::from(urgent);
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
        let (start, urgent_start) = match self.pinged_at {
            Some(at) => (at, at.max(self.urgent_since + URGENT_PING_INTERVAL)),
            None => (
                self.last_sent.min(self.last_received),
                self.last_received.max(self.urgent_since),
            ),
        };
        if self.urgent == 0 {
            start + PING_INTERVAL
        } else {
            (start + PING_INTERVAL).min(urgent_start + URGENT_PING_INTERVAL)
        }
    }
}
