//! Decides which node the client uses (Clients 16). The pool passes on the servers' reports, and
//! the router picks among the connections that this module prefers.
//!
//! The client's *own node* is the one that a redirect or an announcement has named, or else the
//! first whose hello has the role `active`. These rules change it:
//!
//! 1. The client follows a redirect or an announcement, except under rule 2. A Raft leader has a
//!    majority, so it is always the right node.
//! 2. In priority mode, a node that is named by any server but the own node is only a *rival*. It
//!    may have lost its link to the own node, and lack this client's grants. The client pings its
//!    own node, and moves to the rival only if that node misses the ping, fails or becomes suspect.
//!    A rival is forgotten when its reporter disconnects or names another node.
//! 3. Of the hellos that a new client waits for, that of the node that has been active longest
//!    counts first, because the running clients have normally stayed there.
//! 4. A node is *suspect* if it knows no active node, replies `unavailable`, or leaves a request
//!    unanswered until its retransmission. Requests avoid it until it serves one, is named as
//!    active, or a failover happens.
//! 5. In priority mode, the client is *patient* with its own node: a late reply causes no
//!    suspicion, and neither do brief declines. These end once the node grants, renews or serves
//!    the kind of request that it declined. The exception is a client that has only a load balancer
//!    and no standby to announce a failover. It must search for the active node itself.
//!
//! After every change of node, and every reconnect, the client verifies its locks.

use crate::Address;
use crate::durations::{DECLINE_TIMEOUT, MIN_SILENCE, PROMPT_PING_TIMEOUT};
use crate::io::PoolSlot;
use crate::pool::connection::{Connection, Greeting, Transmission};
use crate::time::Timestamp;
use fairlock_protocol::{Opcode, Role};
use std::cmp::Reverse;

/// One connection's evidence of whether its server is active. Only this module changes it.
#[derive(Default)]
pub(crate) struct RoleEvidence {
    /// Whether the client has accepted the hello's role `active`. This outlives the socket.
    claims_active: bool,
    suspect: bool,
    /// The rival that the server has last named, which may be the server itself.
    rival: Option<Address>,
}

impl RoleEvidence {
    pub(crate) fn claims_active(&self) -> bool {
        self.claims_active
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect
    }

    /// Keeps new requests off a connection that is about to be reopened.
    pub(crate) fn drain(&mut self) {
        self.suspect = true;
    }

    pub(crate) fn on_close(&mut self) {
        self.suspect = false;
        self.rival = None;
    }
}

/// How the own node was named.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// By a redirect (`M`), or in preference to a rival. Redirects can loop, so this is no failover.
    Redirect,
    /// By a failover notification (`N`), which resends requests and restarts their retries.
    Announcement,
}

/// The progress of the ping of rule 2.
#[derive(Clone, Copy)]
struct PingCheck {
    since: Timestamp,
    /// When the ping became late. That may be the fault of this process or its network, so the
    /// client moves only once the reporter of a rival has answered a later ping.
    missed_at: Option<Timestamp>,
}

#[derive(Default)]
pub(crate) struct ActiveNode {
    named: Option<(Address, Source)>,
    /// The latest own node. Unlike `named`, this outlives its connections.
    last_used: Option<Address>,
    check: Option<PingCheck>,
    /// The kind and the send time of the first request that the own node has declined, until it
    /// serves such requests again.
    first_declined: Option<(Opcode, Timestamp)>,
    failovers: u64,
    needs_verification: bool,
    /// Whether the own node has changed since the last log record.
    has_moved: bool,
}

impl ActiveNode {
    /// Returns the own node if it was named, as opposed to chosen by its hello.
    pub(crate) fn address(&self) -> Option<&Address> {
        self.named.as_ref().map(|(address, _)| address)
    }

    /// Returns whether an announcement has named the own node.
    pub(crate) fn is_announced(&self) -> bool {
        matches!(self.named, Some((_, Source::Announcement)))
    }

    /// Returns whether a connection leads to the own node.
    pub(crate) fn is_reached_by(&self, connection: &Connection) -> bool {
        match self.address() {
            Some(address) => connection.leads_to(address),
            None => connection.evidence.claims_active,
        }
    }

    /// Returns whether a connection to the own node is healthy and responsive.
    pub(crate) fn is_serving(&self, connection: &Connection) -> bool {
        connection.is_healthy() && connection.is_responsive() && self.is_reached_by(connection)
    }

    /// Returns whether a connection leads to the own node, and that has not failed on it. One that
    /// has just broken gets an attempt to reconnect.
    fn is_viable(&self, connection: &Connection) -> bool {
        let may_connect = connection.is_connecting() && connection.consecutive_failures == 0;
        (connection.is_healthy() || may_connect) && self.is_reached_by(connection)
    }

    /// Returns a counter that increases when a node takes over.
    pub(crate) fn failovers(&self) -> u64 {
        self.failovers
    }

    /// Handles the hello of a connection that is now established.
    pub(crate) fn handle_hello(
        &mut self,
        connections: &mut [Connection],
        slot: PoolSlot,
        hello: &Greeting,
        now: Timestamp,
    ) {
        let has_peers = hello.peers.len() > 1;
        connections[slot].evidence = RoleEvidence {
            suspect: hello.role != Role::Active && hello.active.is_none() && has_peers,
            ..RoleEvidence::default()
        };
        // A node that knew no active node may have won the election. Its requests can stay there.
        for connection in connections.iter_mut() {
            if hello
                .active
                .as_ref()
                .is_some_and(|node| connection.leads_to(node))
            {
                connection.evidence.suspect = false;
            }
        }
        // A balancer may have replaced the last connection to the named node with this one.
        self.forget_if_unreachable(connections);
        if hello.role != Role::Active {
            return;
        }
        let node = connections[slot].node_address().clone();
        let is_other = |c: &Connection| self.is_serving(c) && !c.leads_to(&node);
        let other_serves = connections.iter().any(is_other);
        // A single node can have several addresses, and the client uses them all.
        if self.record_if_rival(connections, slot, &node, now) || (other_serves && has_peers) {
            return;
        }
        for connection in connections.iter_mut() {
            if connection.leads_to(&node) {
                connection.evidence.claims_active |= connection.is_up();
            } else if hello.is_priority_node {
                // The previous node may recover, and requests must not alternate between the two.
                self.disown(connection);
            }
        }
        self.check = None;
        if !other_serves && self.move_to(&node) {
            self.failovers += 1;
        }
    }

    /// Applies rule 2 to the report of the server at `from` that `node` is active. Returns whether
    /// that node is only a rival.
    pub(crate) fn record_if_rival(
        &mut self,
        connections: &mut [Connection],
        from: PoolSlot,
        node: &Address,
        now: Timestamp,
    ) -> bool {
        connections[from].evidence.rival = None;
        let reporter = &connections[from];
        let Some(own) = connections.iter().find(|c| self.is_viable(c)) else {
            return false;
        };
        if !reporter.is_priority_node() || reporter.node == own.node || own.leads_to(node) {
            return false;
        }
        // Requests wait for a named node to reconnect, instead of trying the rival.
        self.named
            .get_or_insert_with(|| (own.node_address().clone(), Source::Redirect));
        connections[from].evidence.rival = Some(node.clone());
        self.start_check(connections, now);
        true
    }

    /// Pings the own node if it has a rival.
    pub(crate) fn start_check(&mut self, connections: &mut [Connection], now: Timestamp) {
        if self.check.is_none() && connections.iter().any(is_reporter) {
            self.check = Some(PingCheck {
                since: now,
                missed_at: None,
            });
            ping(connections, |c| self.is_reached_by(c));
        }
    }

    /// Handles the reply to a ping that was sent at `sent_at`.
    pub(crate) fn handle_pong(&mut self, connection: &Connection, sent_at: Timestamp) {
        if self.is_reached_by(connection) {
            self.check.take_if(|check| check.since <= sent_at);
        }
    }

    /// Returns when to call [`Self::poll_successor`], even without another input.
    pub(crate) fn deadline(&self, connections: &[Connection]) -> Option<Timestamp> {
        let check = self.check.filter(|check| check.missed_at.is_none())?;
        self.ping_deadline(connections, check.since)
    }

    /// The pong may be behind other replies, so each of those restarts the timeout.
    fn ping_deadline(&self, connections: &[Connection], since: Timestamp) -> Option<Timestamp> {
        let own = || connections.iter().filter(|c| self.is_viable(c));
        let round_trip = own().map(|c| c.round_trip).max()?;
        let last_received = own().map(|c| c.stream.liveness.last_received()).max()?;
        let requests = own().filter_map(|c| c.stream.liveness.busy_since());
        let silence_end = requests.fold(since, Ord::min).max(last_received) + MIN_SILENCE;
        Some(silence_end.max(since + PROMPT_PING_TIMEOUT) + 2 * round_trip)
    }

    /// Returns the rival to follow, once the own node has failed or missed its ping (rule 2).
    pub(crate) fn poll_successor(
        &mut self,
        connections: &mut [Connection],
        now: Timestamp,
    ) -> Option<Address> {
        if !connections.iter().any(is_reporter) {
            self.check = None;
            return None;
        }
        if !connections.iter().any(|c| c.is_up() && self.is_viable(c)) {
            self.start_check(connections, now);
        }
        let deadline = self.ping_deadline(connections, self.check?.since);
        let check = self.check.as_mut()?;
        let confirmed_after = match (deadline, check.missed_at) {
            // The own node has failed, which needs no confirmation.
            (None, _) => Timestamp::ZERO,
            (Some(deadline), _) if now < deadline => {
                check.missed_at = None;
                return None;
            }
            (Some(_), None) => {
                check.missed_at = Some(now);
                ping(connections, is_reporter);
                return None;
            }
            (Some(_), Some(missed_at)) => missed_at,
        };
        let successor = connections
            .iter_mut()
            .filter(|c| c.stream.last_answered_sent_at >= confirmed_after)
            .find_map(|c| c.evidence.rival.take())?;
        // If the client may not dial the successor, this makes it look for another way there.
        for connection in connections {
            connection.evidence.suspect |= connection.is_up() && self.is_reached_by(connection);
        }
        Some(successor)
    }

    /// Makes `node` the own node (rule 1).
    pub(crate) fn follow(
        &mut self,
        connections: &mut [Connection],
        node: &Address,
        source: Source,
    ) {
        let is_new = self.address() != Some(node);
        let is_announced = source == Source::Announcement;
        for connection in connections {
            let leads_there = connection.leads_to(node);
            let evidence = &mut connection.evidence;
            evidence.suspect &= !(is_announced || leads_there);
            evidence.claims_active &= leads_there;
            if is_new {
                evidence.rival = None;
            }
        }
        if is_new {
            self.check = None;
        }
        self.move_to(node);
        if is_new || !self.is_announced() {
            self.named = Some((node.clone(), source));
            self.failovers += u64::from(is_announced);
            self.needs_verification |= is_announced;
        }
    }

    /// Records the own node. If it replaces another, schedules the log record and the verification,
    /// and returns true.
    fn move_to(&mut self, node: &Address) -> bool {
        let previous = self.last_used.replace(node.clone());
        let has_moved = previous.is_some_and(|previous| previous != *node);
        self.has_moved |= has_moved;
        self.needs_verification |= has_moved;
        has_moved
    }

    /// Stops treating a server as the own node, without naming another.
    pub(crate) fn disown(&mut self, connection: &mut Connection) {
        connection.evidence.claims_active = false;
        self.named.take_if(|(node, _)| connection.leads_to(node));
    }

    /// Forgets the named node if no connection leads to it, or soon may.
    pub(crate) fn forget_if_unreachable(&mut self, connections: &[Connection]) {
        self.named
            .take_if(|(node, _)| !connections.iter().any(|c| c.leads_to(node) && !c.is_down()));
    }

    /// Returns whether the node at `slot` is the own node, and rule 5 applies.
    pub(crate) fn is_patient_with(&self, connections: &[Connection], slot: PoolSlot) -> bool {
        let own = &connections[slot];
        let would_announce = |c: &Connection| {
            (c.is_up() && c.node != own.node) || (c.is_seed && c.address != own.address)
        };
        let depends_on_balancer = own.is_indirect() && !connections.iter().any(would_announce);
        own.is_priority_node() && self.is_reached_by(own) && !depends_on_balancer
    }

    /// Records the reply `unavailable` to `request`, and returns whether its node stays in use.
    pub(crate) fn tolerate_decline(
        &mut self,
        connections: &[Connection],
        opcode: Opcode,
        request: Transmission,
        now: Timestamp,
    ) -> bool {
        if !self.is_patient_with(connections, request.connection.slot) {
            return false;
        }
        let (_, since) = *self.first_declined.get_or_insert((opcode, request.sent_at));
        now < since + DECLINE_TIMEOUT
    }

    /// Records that the node at `slot` has served a request.
    pub(crate) fn handle_result(
        &mut self,
        connections: &mut [Connection],
        slot: PoolSlot,
        opcode: Opcode,
    ) {
        // A node whose journal has failed still serves queries and releases (Durability 6).
        let grants = matches!(opcode, Opcode::Acquire | Opcode::Renew);
        self.first_declined
            .take_if(|(declined, _)| grants || *declined == opcode);
        set_suspect(connections, slot, false);
    }

    /// Records that the servers may have forgotten a grant or its options, although the same node
    /// may be active.
    pub(crate) fn require_verification(&mut self) {
        self.needs_verification = true;
    }

    /// Returns true once after grants may have been lost, as soon as the own node can be asked.
    pub(crate) fn take_needs_verification(&mut self, connections: &[Connection]) -> bool {
        let can_ask = |c: &Connection| c.is_up() && self.address().is_none_or(|a| c.leads_to(a));
        let is_due = self.needs_verification && connections.iter().any(can_ask);
        self.needs_verification &= !is_due;
        is_due
    }

    /// Returns the own node once after it has replaced another.
    pub(crate) fn take_move(&mut self) -> Option<Address> {
        if !std::mem::take(&mut self.has_moved) {
            return None;
        }
        self.last_used.clone()
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(&self, connections: &[Connection]) {
        for connection in connections {
            if connection.evidence.suspect || is_reporter(connection) {
                assert!(connection.is_up(), "a report has outlived its socket");
            }
            if is_reporter(connection) {
                assert!(connection.is_priority_node(), "a Raft leader has no rival");
            }
        }
        if self.named.is_some() || connections.iter().any(|c| c.evidence.claims_active) {
            assert!(self.last_used.is_some());
        }
        assert!(!self.has_moved, "a change of node was not logged");
    }
}

/// Returns the connection to establish first, of those that have a hello (rule 3).
pub(crate) fn first_to_establish<'a>(
    answered: impl Iterator<Item = &'a Connection>,
) -> Option<PoolSlot> {
    let active_for = |c: &Connection| c.greeting.as_ref()?.active_for;
    Some(answered.min_by_key(|c| Reverse(active_for(c)))?.id.slot)
}

/// Marks all connections to the node at `slot` (rule 4).
pub(crate) fn set_suspect(connections: &mut [Connection], slot: PoolSlot, suspect: bool) {
    if connections[slot].evidence.suspect != suspect {
        let node = connections[slot].node.clone();
        for connection in connections {
            if connection.is_up() && connection.node == node {
                connection.evidence.suspect = suspect;
            }
        }
    }
}

fn is_reporter(connection: &Connection) -> bool {
    connection.evidence.rival.is_some()
}

fn ping(connections: &mut [Connection], filter: impl Fn(&Connection) -> bool) {
    for connection in connections.iter_mut().filter(|c| c.is_up() && filter(c)) {
        connection.stream.liveness.request_ping();
    }
}
