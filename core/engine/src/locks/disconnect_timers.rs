//! The timers of `release_after_disconnect` (Disconnected holders 1 and 2).
//!
//! They are local to the active node. A failover or a handoff therefore drops them, and a client
//! enables the option again on the next node. A client has one timer however many grants it has, so
//! its disconnect and its return take constant time.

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

/// A client limits its own hold only when it loses a connection on which it has used the option,
/// so only those connections show whether it is safe to start its timer.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum ClientPresence {
    /// The client may still rely on a connection that the node has closed.
    #[default]
    ClosedByNode,
    /// The client's side closed the last such connection that ended.
    ClosedByClient,
    /// As for `ClosedByClient`, and it has had no connection since this time.
    Disconnected(Time),
}

/// The requests of one client that have the option turned on.
#[derive(Default)]
struct ClientTimer {
    presence: ClientPresence,
    /// Ordered by delay, so the first one is due first.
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
    /// The client and delay of each request that has used the option. A zero delay means that the
    /// option was turned off.
    requests: BTreeMap<RequestSlot, (ClientIdentity, Millis)>,
    /// The clients that have a request with a nonzero delay.
    clients: BTreeMap<ClientIdentity, ClientTimer>,
    /// The next deadline of each disconnected client.
    deadlines: BTreeSet<(Time, ClientIdentity)>,
}

impl DisconnectTimers {
    /// Sets the delay of a request, unless the option was turned off. That is final, because a
    /// renewal that was sent before a detach can arrive after it, on another connection.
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

    /// Starts the timer of a client whose side has closed its last connection.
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
