//! Decides which node the client uses, and which connection a request takes (Clients 16).
//!
//! The *own node* is the one that the client takes for the active node. [`Nodes::handle`] changes
//! it, and [`Nodes::rank`] puts its connections first.
//!
//! | Event | Condition | Own node afterwards |
//! |---|---|---|
//! | Hello with the role `active` | No own node has a connection of [`Rank::Own`] | The sender, `Greeted` |
//! | Hello with another role | The sender is the `Greeted` own node | `Lost` |
//! | Redirect | | The named node, `Named` |
//! | Status or hello that names a node | A connection to the own node is stalled | The named node, `Named` |
//! | Announcement, or takeover by a rival | | The named node, `Announced` |
//! | Redirect to a forbidden address | The sender is the own node | `Lost` |
//! | End of the own node's last connection | It is not a priority node that is being redialed | `Lost` |
//!
//! # Rivals
//!
//! A Raft leader has a majority, but two priority nodes can be active at once. The second may lack
//! this client's grants. So in priority mode, a node that is reported by any server but the own node
//! is only a *rival*, and the table does not apply. The own node becomes at least `Named`, and the
//! client pings it. The rival takes over once the own node is lost, is suspect or misses such a
//! ping. A rival is forgotten when its reporter disconnects or names another node.
//!
//! # Suspects
//!
//! A node is *suspect* if it knows no active node, replies `unavailable`, or leaves a request
//! unanswered until its retransmission. That ends when it serves a request or is named as active,
//! and with any announcement. A suspect own node stays the own node, but its connections rank last.
//!
//! In priority mode, the client is *patient* with its own node: a late reply causes no suspicion,
//! and neither do declines for up to [`DECLINE_TIMEOUT`].

use crate::Address;
use crate::durations::{DECLINE_TIMEOUT, MIN_SILENCE, PROMPT_PING_TIMEOUT};
use crate::io::{PoolConnectionId, PoolSlot, SessionConfig};
use crate::pool::connection::Connection;
use crate::time::Timestamp;
use crate::types::FollowRedirects;
use fairlock_protocol::{Opcode, Role};

/// What has happened on one connection.
pub(crate) enum Event {
    /// The connection is established, and has its [`Connection::greeting`].
    Hello,
    /// A status or a hello names the active node.
    Status(Address),
    /// The server has redirected a request (`M`).
    Redirect(Address),
    /// The server has redirected a request to an address that is invalid or forbidden.
    DeadEnd,
    /// The server has announced a failover (`N`).
    Announcement(Address),
    /// The own node has failed, and this server has reported a rival.
    Takeover(Address),
    /// The server has executed a request.
    Served(Opcode),
    /// The server has replied `unavailable` to a request that was sent at this time.
    Declined(Opcode, Timestamp),
    /// A request is still unanswered at its retransmission.
    LateReply(Opcode),
    /// The server has answered a ping that was sent at this time.
    Pong(Timestamp),
    /// The socket is closed, for any reason.
    Closed,
    /// That socket led to the own node, and has failed.
    OwnFailed { was_up: bool, is_redialed: bool },
}

/// What the pool must dial after an [`Event`].
pub(super) enum Dial {
    /// The node that a server has named, which is now the own node.
    Node(Address),
    /// Every other way into the cluster, because a node is suspect or may not be dialed.
    Alternatives,
}

/// How suitable a connection is for a request, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Rank {
    Own,
    OwnStalled,
    /// A dial to a `Named` or `Announced` own node. Requests wait for it.
    OwnDialing,
    /// A connection to any other node, which will probably redirect the request.
    Other,
    OtherStalled,
    Suspect,
    SuspectStalled,
    /// Any other connection that is not established. It gets no requests.
    Unusable,
}

/// The evidence for the own node, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
enum OwnState {
    /// The client has no own node.
    #[default]
    Lost,
    /// Its hello had the role `active`.
    Greeted,
    /// A redirect has named it, or the client has preferred it to a rival.
    Named,
    /// It has taken over, so the requests at other nodes move to it once it is connected.
    Announced,
}

/// The progress of a ping to an own node that has a rival.
#[derive(Clone, Copy)]
struct PingCheck {
    since: Timestamp,
    /// When the ping became late. That may be the fault of this process or its network, so the
    /// client moves only once the reporter of a rival has answered a later ping.
    missed_at: Option<Timestamp>,
}

#[derive(Default)]
pub(crate) struct Nodes {
    /// The latest own node. It remains while that is `Lost`, to recognize a change of node.
    own: Option<Address>,
    state: OwnState,
    suspects: Vec<Address>,
    /// Each rival, with the connection that has reported it.
    rivals: Vec<(PoolSlot, Address)>,
    check: Option<PingCheck>,
    /// The kind and the send time of the first request that the own node has declined, until it
    /// serves such requests again.
    first_declined: Option<(Opcode, Timestamp)>,
    /// A connection that must become idle, so that it can be reopened.
    pub(super) draining: Option<PoolConnectionId>,
    /// The round-robin position.
    last_slot: PoolSlot,

    /// The cluster members according to the last hello.
    pub(crate) peers: Vec<Address>,
    multiple_seeds: bool,
    /// Whether the client may dial addresses that were not configured.
    pub(super) discovery: bool,

    /// Increases when a node takes over.
    pub(crate) failovers: u64,
    needs_verification: bool,
    /// The new own node, until the change is logged.
    pub(super) moved_to: Option<Address>,
}

impl Nodes {
    pub(super) fn new(config: &SessionConfig) -> Nodes {
        Nodes {
            multiple_seeds: config.servers.len() > 1,
            discovery: config.follow_redirects != FollowRedirects::Listed,
            ..Nodes::default()
        }
    }

    pub(crate) fn rank(&self, connection: &Connection) -> Rank {
        let is_own = self.is_own(connection);
        let is_suspect = self.suspects.contains(&connection.node)
            || (!is_own && self.draining == Some(connection.id));
        if !connection.is_up() {
            let is_awaited = is_own && !is_suspect && self.state >= OwnState::Named;
            return match is_awaited && connection.is_connecting() {
                true => Rank::OwnDialing,
                false => Rank::Unusable,
            };
        }
        match (is_suspect, is_own, connection.is_stalled()) {
            (false, true, false) => Rank::Own,
            (false, true, true) => Rank::OwnStalled,
            (false, false, false) => Rank::Other,
            (false, false, true) => Rank::OtherStalled,
            (true, _, false) => Rank::Suspect,
            (true, _, true) => Rank::SuspectStalled,
        }
    }

    /// Returns a connection of the best rank. Among those, a retry avoids its `previous` connection,
    /// a request follows the one that its key is `pinned` to, and the others take turns.
    pub(super) fn choose(
        &mut self,
        connections: &[Connection],
        pinned: Option<PoolSlot>,
        previous: Option<PoolSlot>,
    ) -> Option<PoolSlot> {
        let order = |connection: &Connection| {
            let slot = connection.id.slot;
            (
                self.rank(connection),
                Some(slot) == previous,
                Some(slot) != pinned,
                // A spare connection closes only once it is idle.
                connection.is_spare(connections),
                slot <= self.last_slot,
                slot,
            )
        };
        let (rank, .., slot) = connections.iter().map(order).min()?;
        if rank == Rank::Unusable {
            return None;
        }
        if rank != Rank::OwnDialing && Some(slot) != previous {
            self.last_slot = slot;
        }
        Some(slot)
    }

    /// Applies an event of the connection in the slot `from`.
    pub(super) fn handle(
        &mut self,
        event: Event,
        from: PoolSlot,
        connections: &mut [Connection],
        now: Timestamp,
    ) -> Option<Dial> {
        if let Event::Status(node) | Event::Redirect(node) | Event::Announcement(node) = &event
            && self.record_if_rival(node, from, connections, now)
        {
            return None;
        }
        let sender = &connections[from];
        let is_allowed = |node| self.discovery || connections.iter().any(|c| c.leads_to(node));
        match event {
            Event::Hello => {
                let active = sender.greeting.as_ref()?.active.clone();
                self.handle_hello(from, connections, now);
                return self.handle(Event::Status(active?), from, connections, now);
            }
            // This stands for the redirect that a stalled node cannot send.
            Event::Status(node) => {
                let is_outdated =
                    |c: &Connection| c.is_stalled() && self.is_own(c) && !c.leads_to(&node);
                let stalled = connections.iter().position(is_outdated)?;
                return self.handle(Event::Redirect(node), stalled, connections, now);
            }
            Event::Redirect(ref node) if is_allowed(node) => {
                self.trust(node, connections);
                self.promote(node, OwnState::Named);
                return Some(Dial::Node(node.clone()));
            }
            Event::Announcement(ref node) | Event::Takeover(ref node) if is_allowed(node) => {
                self.suspects.clear();
                self.promote(node, OwnState::Announced);
                return Some(Dial::Node(node.clone()));
            }
            Event::Redirect(_) | Event::DeadEnd => {
                if self.is_own(sender) {
                    self.state = OwnState::Lost;
                }
                return Some(Dial::Alternatives);
            }
            Event::Announcement(_) => return Some(Dial::Alternatives),
            Event::Takeover(_) => {
                if let Some(own) = connections.iter().find(|c| c.is_up() && self.is_own(c)) {
                    self.suspect(own);
                }
                return Some(Dial::Alternatives);
            }
            Event::Served(opcode) => {
                // A node whose journal has failed still serves queries and releases (Durability 6).
                let grants = matches!(opcode, Opcode::Acquire | Opcode::Renew);
                self.first_declined
                    .take_if(|(declined, _)| grants || *declined == opcode);
                self.suspects.retain(|node| *node != sender.node);
            }
            Event::Declined(opcode, sent_at) if self.is_patient_with(sender, connections) => {
                let (_, since) = *self.first_declined.get_or_insert((opcode, sent_at));
                if now >= since + DECLINE_TIMEOUT {
                    return self.suspect(sender);
                }
            }
            Event::LateReply(opcode) if self.is_patient_with(sender, connections) => {
                // A short lease would end before the connection counts as stalled.
                if opcode == Opcode::Renew {
                    self.start_check(connections, now);
                }
            }
            Event::Declined(..) | Event::LateReply(_) => return self.suspect(sender),
            Event::Pong(sent_at) if self.is_own(sender) => {
                self.check.take_if(|check| check.since <= sent_at);
            }
            Event::Pong(_) => {}
            Event::Closed => {
                self.rivals.retain(|(reporter, _)| *reporter != from);
                self.suspects
                    .retain(|node| connections.iter().any(|c| c.is_up() && c.node == *node));
            }
            Event::OwnFailed {
                was_up,
                is_redialed,
            } => {
                // If one side of a split brain crashes, the other serves without announcing it.
                let is_sibling = |c: &Connection| c.is_up() && c.address == sender.address;
                self.needs_verification |= was_up && !connections.iter().any(is_sibling);
                // Requests wait for the redial, instead of trying the other side of a split brain.
                if !(is_redialed && sender.is_priority_node) {
                    self.lose_if_unreachable(connections);
                }
            }
        }
        None
    }

    fn handle_hello(&mut self, from: PoolSlot, connections: &mut [Connection], now: Timestamp) {
        let sender = &connections[from];
        let hello = sender.greeting.as_ref().expect("the server has answered");
        if !hello.peers.is_empty() {
            self.peers.clone_from(&hello.peers);
        }
        self.suspects.retain(|node| *node != sender.node);
        match &hello.active {
            Some(active) => self.trust(active, connections),
            None if hello.role != Role::Active && hello.peers.len() > 1 => _ = self.suspect(sender),
            None => {}
        }
        // A balancer may have replaced the last connection to the own node with this one.
        self.lose_if_unreachable(connections);

        let node = sender.node.clone();
        match (hello.role == Role::Active, self.is_own(sender)) {
            (true, true) => self.check = None,
            (true, false) => {
                let is_rival = self.record_if_rival(&node, from, connections, now);
                if !is_rival && !connections.iter().any(|c| self.rank(c) == Rank::Own) {
                    self.promote(&node, OwnState::Greeted);
                }
            }
            (false, true) if self.state == OwnState::Greeted => self.state = OwnState::Lost,
            (false, _) => {}
        }
    }

    /// Makes `node` the own node, unless it already is on evidence that is as strong as `state`.
    fn promote(&mut self, node: &Address, state: OwnState) {
        let has_moved = self.own.as_ref().is_some_and(|own| own != node);
        if has_moved || self.state == OwnState::Lost {
            self.rivals.clear();
            self.check = None;
        } else if state <= self.state {
            return;
        }
        self.own = Some(node.clone());
        self.state = state;
        if has_moved {
            self.moved_to = Some(node.clone());
        }
        if has_moved || state == OwnState::Announced {
            self.needs_verification = true;
            // Redirects can loop, so they must not restart the retries of a call.
            self.failovers += u64::from(state != OwnState::Named);
        }
    }

    fn lose_if_unreachable(&mut self, connections: &[Connection]) {
        if !connections.iter().any(|c| !c.is_down() && self.is_own(c)) {
            self.state = OwnState::Lost;
        }
    }

    /// Returns whether a connection leads to the own node, or did before it was closed.
    pub(crate) fn is_own(&self, connection: &Connection) -> bool {
        match (&self.own, self.state) {
            (None, _) | (_, OwnState::Lost) => false,
            // A node without peers advertises each of its addresses, and the client uses them all.
            (_, OwnState::Greeted) if connection.is_up() && connection.serves_alone => true,
            (Some(own), _) => connection.leads_to(own),
        }
    }

    /// Returns the own node if it is `Announced`.
    pub(crate) fn announced(&self) -> Option<&Address> {
        let own = self.own.as_ref()?;
        (self.state == OwnState::Announced).then_some(own)
    }

    /// Makes the node of an established connection suspect, unless the client knows no other.
    fn suspect(&mut self, connection: &Connection) -> Option<Dial> {
        if self.can_fail_over() && !self.suspects.contains(&connection.node) {
            self.suspects.push(connection.node.clone());
        }
        self.can_fail_over().then_some(Dial::Alternatives)
    }

    /// Ends the suspicion of a node that a server has named as active.
    fn trust(&mut self, active: &Address, connections: &[Connection]) {
        for named in connections.iter().filter(|c| c.leads_to(active)) {
            self.suspects.retain(|node| *node != named.node);
        }
    }

    /// A client that has only a load balancer, and no standby to announce a failover, cannot be
    /// patient. It must search for the active node itself.
    fn is_patient_with(&self, sender: &Connection, connections: &[Connection]) -> bool {
        let would_announce = |c: &Connection| {
            (c.is_up() && c.node != sender.node) || (c.is_seed && c.address != sender.address)
        };
        let depends_on_balancer =
            sender.node != sender.address && !connections.iter().any(would_announce);
        sender.is_priority_node && self.is_own(sender) && !depends_on_balancer
    }

    /// Returns the connections for whose sake the client stays with its own node despite a rival.
    /// One that has just broken gets an attempt to reconnect.
    fn viable<'a>(&self, connections: &'a [Connection]) -> impl Iterator<Item = &'a Connection> {
        connections.iter().filter(|c| {
            let may_answer = !c.is_down() && c.consecutive_failures == 0;
            may_answer && self.is_own(c) && !self.suspects.contains(&c.node)
        })
    }

    /// Handles the report of the server at `from` that `node` is active. Returns whether that node
    /// is only a rival.
    fn record_if_rival(
        &mut self,
        node: &Address,
        from: PoolSlot,
        connections: &mut [Connection],
        now: Timestamp,
    ) -> bool {
        self.rivals.retain(|(reporter, _)| *reporter != from);
        let reporter = &connections[from];
        let Some(own) = self.viable(connections).next() else {
            return false;
        };
        if !reporter.is_priority_node || reporter.node == own.node || own.leads_to(node) {
            return false;
        }
        self.state = self.state.max(OwnState::Named);
        self.rivals.push((from, node.clone()));
        self.start_check(connections, now);
        true
    }

    /// Pings the own node if it has a rival.
    fn start_check(&mut self, connections: &mut [Connection], now: Timestamp) {
        if self.check.is_none() && !self.rivals.is_empty() {
            self.check = Some(PingCheck {
                since: now,
                missed_at: None,
            });
            for own in connections
                .iter_mut()
                .filter(|c| c.is_up() && self.is_own(c))
            {
                own.stream.liveness.request_ping();
            }
        }
    }

    /// Returns when to call [`Self::poll_takeover`], even without another input.
    pub(super) fn deadline(&self, connections: &[Connection]) -> Option<Timestamp> {
        let check = self.check.filter(|check| check.missed_at.is_none())?;
        self.ping_deadline(connections, check.since)
    }

    /// The pong may be behind other replies, so each of those restarts the timeout.
    fn ping_deadline(&self, connections: &[Connection], since: Timestamp) -> Option<Timestamp> {
        let own = || self.viable(connections);
        let round_trip = own().map(|c| c.round_trip).max()?;
        let last_received = own().map(|c| c.stream.liveness.last_received()).max()?;
        let requests = own().filter_map(|c| c.stream.liveness.busy_since());
        let silence_end = requests.fold(since, Ord::min).max(last_received) + MIN_SILENCE;
        Some(silence_end.max(since + PROMPT_PING_TIMEOUT) + 2 * round_trip)
    }

    /// Returns a rival and its reporter, once the own node has failed or missed its ping.
    pub(super) fn poll_takeover(
        &mut self,
        connections: &mut [Connection],
        now: Timestamp,
    ) -> Option<(PoolSlot, Address)> {
        if self.rivals.is_empty() {
            self.check = None;
            return None;
        }
        if !self.viable(connections).any(Connection::is_up) {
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
                for (reporter, _) in &self.rivals {
                    connections[*reporter].stream.liveness.request_ping();
                }
                return None;
            }
            (Some(_), Some(missed_at)) => missed_at,
        };
        let has_confirmed =
            |slot: PoolSlot| connections[slot].stream.last_answered_sent_at >= confirmed_after;
        let index = self
            .rivals
            .iter()
            .position(|(slot, _)| has_confirmed(*slot))?;
        Some(self.rivals.remove(index))
    }

    /// Returns whether the client knows of more than one node.
    pub(crate) fn can_fail_over(&self) -> bool {
        self.multiple_seeds || self.peers.len() > 1
    }

    /// Records that the servers may have forgotten a grant or its options, although the same node
    /// may be active.
    pub(crate) fn require_verification(&mut self) {
        self.needs_verification = true;
    }

    /// Returns true once after grants may have been lost, as soon as the own node can be asked.
    pub(super) fn take_needs_verification(&mut self, connections: &[Connection]) -> bool {
        let can_ask =
            |c: &Connection| c.is_up() && (self.state < OwnState::Named || self.is_own(c));
        let is_due = self.needs_verification && connections.iter().any(can_ask);
        self.needs_verification &= !is_due;
        is_due
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn check_invariants(&self, connections: &[Connection]) {
        for suspect in &self.suspects {
            let is_connected = |c: &Connection| c.is_up() && c.node == *suspect;
            assert!(
                connections.iter().any(is_connected),
                "a suspicion has outlived its sockets"
            );
        }
        for (slot, _) in &self.rivals {
            assert!(
                connections[*slot].is_up(),
                "a report has outlived its socket"
            );
            assert!(
                connections[*slot].is_priority_node,
                "a Raft leader has no rival"
            );
            assert_ne!(
                self.state,
                OwnState::Greeted,
                "requests could go to a rival"
            );
        }
        assert!(self.own.is_some() || self.state == OwnState::Lost);
        assert!(self.moved_to.is_none(), "a change of node was not logged");
    }
}
