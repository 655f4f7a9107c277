//! The timers of `release_after_disconnect` (Disconnected holders 1 and 2).
//!
//! They are local to the active node. A failover or a handoff therefore drops them, and a client
//! enables the option again on the next node. A client has one timer however many grants it has, so
//! its disconnect and its return take constant time.
//!
//! A grant may end early only if its client knows that it has lost its connection, because the
//! client then reports the lock as lost in time (Disconnected holders 3). So a client's timer runs
//! only while all of these are true:
//!
//! 1. The client has no connection to this node.
//! 2. The client's side closed its last connection.
//! 3. The client's side also closed the last connection on which it had used the option. The client
//!    starts its own countdown only when it loses a connection of that kind.
//!
//! This module does not see the connections. The engine checks the first two conditions before it
//! calls [`DisconnectTimers::disconnected`], which checks the third.

use super::collections::RequestSlot;
use crate::record::ClientIdentity;
use crate::time::Time;
use fairlock_protocol::Millis;
use std::collections::{BTreeMap, BTreeSet};

/// The delay of a request whose client has turned the option off.
const TURNED_OFF: Millis = Millis(0);

/// Which side ended a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClosedBy {
    /// The client's side closed or reset it.
    Client,
    /// The node closed it, or it timed out. The client may not know that.
    Node,
}

/// Whether a client's timer runs or may start. Only the connections on which the client has used
/// the option count. "The connection" below is the one among them that ended last.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum ClientPresence {
    /// The node closed the connection, so the client may still rely on it. This is also the state
    /// before any connection has ended. The timer must not start.
    #[default]
    ClosedByNode,
    /// The client's side closed the connection. The timer starts when the client's side closes its
    /// last connection of any kind.
    ClosedByClient,
    /// The timer runs: the client's side closed the connection, and the client has had no other
    /// since this time.
    Disconnected(Time),
}

/// The requests of one client that have the option turned on.
#[derive(Default)]
struct ClientTimer {
    presence: ClientPresence,
    /// The requests with their delays. All delays count from the same disconnect, so the first
    /// request is due first.
    requests: BTreeSet<(Millis, RequestSlot)>,
}

impl ClientTimer {
    fn deadline(&self) -> Option<Time> {
        let ClientPresence::Disconnected(since) = self.presence else {
            return None;
        };
        let &(delay, _) = self.requests.first()?;
        Some(since.after(delay))
    }
}

/// The timers of all clients. See the [module documentation](self).
#[derive(Default)]
pub(super) struct DisconnectTimers {
    /// The client and delay of each request that has used the option. The delay is [`TURNED_OFF`]
    /// if the client has since turned the option off.
    requests: BTreeMap<RequestSlot, (ClientIdentity, Millis)>,
    /// The clients that have a request with a nonzero delay.
    clients: BTreeMap<ClientIdentity, ClientTimer>,
    /// The next deadline of each disconnected client.
    deadlines: BTreeSet<(Time, ClientIdentity)>,
}

impl DisconnectTimers {
    /// Sets the delay of a request, or turns the option off if `delay` is zero.
    ///
    /// Once the option is off, later calls are ignored. A detach turns it off, and a renewal that
    /// was sent before the detach can arrive after it, on another connection. That renewal must not
    /// turn the option on again.
    pub(super) fn set(&mut self, slot: RequestSlot, client: ClientIdentity, delay: Millis) {
        match self.requests.get(&slot) {
            Some(&(_, TURNED_OFF)) => return,
            Some(&current) if current == (client, delay) => return,
            _ => self.remove(slot),
        }

        self.requests.insert(slot, (client, delay));
        if delay != TURNED_OFF {
            self.clients.entry(client).or_default();
            self.update(client, |timer| {
                timer.requests.insert((delay, slot));
            });
        }
    }

    /// Forgets a request, including that its option was turned off.
    pub(super) fn remove(&mut self, slot: RequestSlot) {
        if let Some((client, delay)) = self.requests.remove(&slot) {
            self.update(client, |timer| {
                timer.requests.remove(&(delay, slot));
            });
        }
    }

    /// Stops the timer of a client that has opened a connection.
    pub(super) fn connected(&mut self, client: ClientIdentity) {
        self.update(client, |timer| {
            if let ClientPresence::Disconnected(_) = timer.presence {
                timer.presence = ClientPresence::ClosedByClient;
            }
        });
    }

    /// Records the end of a connection on which the client has used the option.
    pub(super) fn closed(&mut self, client: ClientIdentity, by: ClosedBy) {
        self.update(client, |timer| {
            timer.presence = match by {
                ClosedBy::Client => ClientPresence::ClosedByClient,
                ClosedBy::Node => ClientPresence::ClosedByNode,
            }
        });
    }

    /// Starts the timer of a client whose side has closed its last connection, provided that its
    /// presence is [`ClientPresence::ClosedByClient`].
    pub(super) fn disconnected(&mut self, now: Time, client: ClientIdentity) {
        self.update(client, |timer| {
            if timer.presence == ClientPresence::ClosedByClient {
                timer.presence = ClientPresence::Disconnected(now);
            }
        });
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|&(deadline, _)| deadline)
    }

    /// Removes a request whose client has been disconnected for its delay.
    pub(super) fn pop(&mut self, now: Time) -> Option<RequestSlot> {
        let (_, client) = self.deadlines.first().filter(|(due, _)| *due <= now)?;
        let &(_, slot) = self.clients[client].requests.first()?;
        self.remove(slot);
        Some(slot)
    }

    /// Panics unless the indexes agree, and `is_valid` accepts every request.
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn check_invariants(&self, is_valid: impl Fn(RequestSlot) -> bool) {
        assert!(self.requests.keys().all(|&slot| is_valid(slot)));

        let enabled = self.requests.values().filter(|(_, delay)| delay.0 > 0);
        let indexed = self.clients.values().map(|timer| timer.requests.len());
        assert_eq!(enabled.count(), indexed.sum::<usize>());

        let deadlines = self
            .clients
            .iter()
            .filter_map(|(&client, timer)| Some((timer.deadline()?, client)));
        assert_eq!(self.deadlines, deadlines.collect());
    }

    /// Changes a client's timer, if it has one, and keeps `deadlines` and `clients` consistent.
    fn update(&mut self, client: ClientIdentity, change: impl FnOnce(&mut ClientTimer)) {
        let Some(timer) = self.clients.get_mut(&client) else {
            return;
        };

        if let Some(deadline) = timer.deadline() {
            self.deadlines.remove(&(deadline, client));
        }
        change(timer);
        if let Some(deadline) = timer.deadline() {
            self.deadlines.insert((deadline, client));
        } else if timer.requests.is_empty() {
            self.clients.remove(&client);
        }
    }
}
