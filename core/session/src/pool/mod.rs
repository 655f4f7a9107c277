//! The connection pool: which servers to connect to, and when to reconnect.
//!
//! *Seed* connections go to the configured addresses and are always maintained. *Discovered*
//! connections go to addresses learned from servers and are closed when no longer needed.
//! A *spare* connection goes to the address of a stalled one, and is closed in the same way.
//! [`dialing`] decides which connections are open.
//! [`active_node`] decides which node the requests go to.

pub(crate) mod active_node;
pub(crate) mod cluster_selector;
pub(crate) mod connection;
mod dialing;
pub(crate) mod hello;
pub(crate) mod liveness;
mod log;
mod stall;

use crate::Address;
use crate::durations::{MIN_RECONNECT_DELAY, RECONNECT_INTERVAL, SILENT_DIAL};
use crate::io::{ClientEvent, PoolConnectionId, PoolSlot, SessionConfig};
use crate::log::LogRecord;
use crate::tags::Tags;
use crate::time::{Micros, Timestamp, from_duration, seconds};
use crate::types::FollowRedirects;
use active_node::{ActiveNode, Source};
use cluster_selector::{ClusterReport, ClusterVerdict, Selector, ServerReport};
use connection::{AttemptError, Connection, ConnectionState, Greeting, SocketState, Transmission};
use dialing::ReopenSchedule;
use fairlock_protocol::{HelloReply, Opcode, Tag};
use liveness::Verdict;
use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

/// The limit on discovered connections, which equals the maximum cluster size.
const MAX_DISCOVERED: usize = 16;

/// A change of a connection's state that operations must react to.
#[derive(Clone, Copy)]
pub(crate) enum Transition {
    Established(PoolSlot),
    ConnectFailed(PoolSlot),
    Lost {
        connection: PoolConnectionId,
        served_sequence: u64,
        /// Whether the node may now start the timer of `release_after_disconnect`.
        used_disconnect_timer: bool,
    },
}

/// Whether requests can be sent to a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reachability {
    Connected,
    Connecting(PoolSlot),
    Unreachable,
    /// The address is invalid or excluded by [`FollowRedirects::Listed`].
    Forbidden,
}

pub(crate) struct Pool {
    /// Seed connections first.
    connections: Vec<Connection>,
    seed_count: usize,
    pub(crate) selector: Selector,
    pub(crate) supports_tls: bool,
    multiple_seeds: bool,
    discovery: bool,
    pub(crate) connect_timeout: Micros,
    pub(crate) active: ActiveNode,
    reopening: Option<ReopenSchedule>,
    /// The cluster members according to the last hello.
    peers: Vec<Address>,
    last_generation: u64,
    rng: fastrand::Rng,
    events: VecDeque<ClientEvent>,
    closed: bool,
}

impl Pool {
    /// Creates the pool and starts connecting. A single address gets two connections.
    pub(crate) fn new(config: &SessionConfig, now: Timestamp) -> Pool {
        let addresses = config
            .servers
            .iter()
            .cycle()
            .take(config.servers.len().max(2));
        let connections: Vec<_> = addresses
            .enumerate()
            .map(|(slot, address)| Connection::new(slot, address.clone(), true))
            .collect();
        let mut pool = Pool {
            seed_count: connections.len(),
            connections,
            selector: Selector::default(),
            supports_tls: config.supports_tls,
            multiple_seeds: config.servers.len() > 1,
            discovery: config.follow_redirects != FollowRedirects::Listed,
            connect_timeout: from_duration(config.connect_timeout),
            active: ActiveNode::default(),
            reopening: None,
            peers: Vec::new(),
            last_generation: 0,
            rng: fastrand::Rng::with_seed(config.seed),
            events: VecDeque::new(),
            closed: false,
        };
        for slot in 0..pool.seed_count {
            pool.connect(slot, now);
        }
        pool
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, Connection> {
        self.connections.iter()
    }

    pub(crate) fn seeds(&self) -> &[Connection] {
        &self.connections[..self.seed_count]
    }

    pub(crate) fn peers(&self) -> &[Address] {
        &self.peers
    }

    pub(crate) fn is_open(&self, id: PoolConnectionId) -> bool {
        self.connections
            .get(id.slot)
            .is_some_and(|c| c.id == id && !c.is_down())
    }

    /// Returns the connection unless the socket `id` has been closed.
    pub(crate) fn get_mut(&mut self, id: PoolConnectionId) -> Option<&mut Connection> {
        self.is_open(id).then(|| &mut self[id.slot])
    }

    pub(crate) fn is_any_up(&self) -> bool {
        self.iter().any(Connection::is_up)
    }

    /// Returns the number of connections that a call must attempt. The seeds may all be on the
    /// minority side of a partition, so established connections to other nodes count too.
    pub(crate) fn connection_count(&self) -> u32 {
        let established = self.iter().filter(|c| c.is_up()).count();
        self.seed_count.max(established) as u32
    }

    pub(crate) fn is_connected_to(&self, address: &Address) -> bool {
        self.iter().any(|c| c.is_up() && c.leads_to(address))
    }

    /// Returns a counter that increases when a node takes over. Redirects, which can loop, do not
    /// count.
    pub(crate) fn failovers(&self) -> u64 {
        self.active.failovers()
    }

    /// Returns true once after a reconnect, or after the active node has changed or was lost.
    pub(crate) fn take_needs_verification(&mut self) -> bool {
        self.active.take_needs_verification(&self.connections)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Returns whether the client knows of more than one node.
    pub(crate) fn can_fail_over(&self) -> bool {
        self.multiple_seeds || self.peers.len() > 1
    }

    /// Returns whether every seed connection is down, and has failed at or after `since`.
    pub(crate) fn all_failed_since(&self, since: Timestamp) -> bool {
        self.seeds().iter().all(|seed| {
            // A rejected seed is not redialed early, so a new client's first attempt counts too.
            let first_rejection = seed.finished_attempts == 1 && seed.is_rejected();
            seed.failed_at()
                .is_some_and(|at| at >= since || (first_rejection && seed.is_down()))
        })
    }

    /// Returns the active node, if a redirect or a notification has named one.
    pub(crate) fn active(&self) -> Option<&Address> {
        self.active.address()
    }

    /// Returns whether `slot` leads to the active node, falling back on the role in its hello.
    pub(crate) fn is_active(&self, slot: PoolSlot) -> bool {
        self.active.is_reached_by(&self[slot])
    }

    /// Returns whether `slot` is a healthy and responsive connection to the active node.
    pub(crate) fn is_serving(&self, slot: PoolSlot) -> bool {
        self.active.is_serving(&self[slot])
    }

    /// Returns whether something has failed and no active node is known to answer. A dial that has
    /// only just started may yet find one.
    pub(crate) fn has_outage(&self, now: Timestamp) -> bool {
        let is_silent = |c: &Connection| c.is_dialing_for(SILENT_DIAL, now);
        let active = self.iter().filter(|c| self.is_active(c.id.slot));
        let stalled_at = active.filter_map(Connection::blocking_since).max();
        let gives_hope = |c: &Connection| {
            if c.is_connecting() {
                return stalled_at.is_none() && c.failure().is_none() && !is_silent(c);
            }
            self.is_serving(c.id.slot) && Some(c.stream.liveness.last_received()) >= stalled_at
        };
        let is_failing = |c: &Connection| c.has_failed() || c.is_stalled() || is_silent(c);
        !self.iter().any(gives_hope) && self.iter().any(is_failing)
    }

    /// Returns whether `slot` leads to the node announced by the last failover notification.
    pub(crate) fn is_failover_target(&self, slot: PoolSlot) -> bool {
        self.active.is_announced() && self.is_active(slot)
    }

    pub(crate) fn poll_event(&mut self) -> Option<ClientEvent> {
        self.events.pop_front()
    }

    /// Returns the earliest connection deadline and its slot.
    pub(crate) fn next_deadline(&self) -> Option<(Timestamp, PoolSlot)> {
        self.iter()
            .filter_map(|c| Some((c.deadline(self.connect_timeout)?, c.id.slot)))
            .min()
    }

    /// Handles the expired deadline of `slot`.
    pub(crate) fn handle_timeout(
        &mut self,
        slot: PoolSlot,
        tags: &mut Tags,
        now: Timestamp,
    ) -> Option<Transition> {
        let timeout = seconds(self.connect_timeout);
        let message = match self[slot].state {
            ConnectionState::Connecting => format!("connect timed out after {timeout}s"),
            ConnectionState::Handshaking | ConnectionState::Answered => {
                format!("handshake timed out after {timeout}s")
            }
            ConnectionState::Established => match self[slot].stream.liveness.handle_timeout(now) {
                Verdict::Ping => return self.ping_or_close(slot, tags, now),
                Verdict::Stalled => return None,
                Verdict::Failed => {
                    let silence = seconds(now - self[slot].stream.liveness.last_received());
                    format!("no response for {silence:.1}s")
                }
            },
            ConnectionState::Backoff { .. } if self.is_needed(slot) => {
                self.connect(slot, now);
                return None;
            }
            ConnectionState::Backoff { .. } | ConnectionState::Unused => {
                self[slot].state = ConnectionState::Unused;
                return None;
            }
        };
        Some(self.fail(slot, AttemptError::Other(message), now))
    }

    fn ping_or_close(
        &mut self,
        slot: PoolSlot,
        tags: &mut Tags,
        now: Timestamp,
    ) -> Option<Transition> {
        // After a close, a lock with `release_after_disconnect` is lost unless it is verified
        // in time, which a slow path may not allow.
        let stream = &self[slot].stream;
        let is_unused = stream.liveness.is_idle() && !stream.uses_disconnect_timer;
        if is_unused && self.is_seed_healthy() && !self.is_needed(slot) {
            return Some(self.close(slot, false));
        }
        self[slot].send_ping(tags.allocate(), now);
        None
    }

    /// Records a hello, which a server repeats if its cluster ID changes. The caller must then
    /// [apply the verdicts](Self::apply_verdict).
    pub(crate) fn handle_hello(&mut self, slot: PoolSlot, hello: &HelloReply<'_>, now: Timestamp) {
        // Servers that were down a while ago may have started too, and should have their vote.
        if hello.cluster.is_some()
            && self.selector.current().is_none()
            && self.iter().all(|c| c.greeting.is_none())
        {
            self.reconnect_seeds(MIN_RECONNECT_DELAY, now);
        }
        let peers = hello.peers.iter().take(MAX_DISCOVERED);
        let peers: Vec<_> = peers.filter_map(|peer| Address::parse(peer).ok()).collect();
        let connection = &mut self[slot];
        if connection.state == ConnectionState::Handshaking {
            connection.state = ConnectionState::Answered;
            connection.greeting = None;
        }
        let first = connection.greeting.as_ref();
        let received_at = first.map_or(now, |first| first.received_at);
        connection.greeting = Some(Greeting {
            received_at,
            role: hello.role,
            node: Address::parse(hello.node).ok(),
            active: hello.active.and_then(|active| Address::parse(active).ok()),
            cluster: hello.cluster.map(|id| ClusterReport {
                id,
                peers: peers.clone(),
                peers_hash: hello.peers_hash,
            }),
            peers,
            is_priority_node: hello.peers_hash.is_some(),
            active_for: hello.active_for,
        });
    }

    /// Updates the choice of cluster, and refuses or establishes one connection accordingly.
    pub(crate) fn apply_verdict(&mut self, now: Timestamp) -> Option<Transition> {
        let servers: Vec<_> = self.connections.iter().map(Connection::server).collect();
        let previous = self.selector.current();
        self.selector.update(&servers, now);
        let verdict = |server: &ServerReport<'_>| self.selector.verdict(server.cluster, &servers);
        let verdicts: Vec<_> = servers.iter().map(verdict).collect();
        if let Some((old, new)) = previous.zip(self.selector.current())
            && old != new
        {
            self.log(log::cluster_changed(old, new));
            self.active.require_verification();
        }
        // Refuse first, so that two clusters are never connected at once. An established connection
        // cannot wait for a verdict, because a grant may follow the hello.
        let refused = self
            .iter()
            .zip(&verdicts)
            .position(|(c, verdict)| match verdict {
                ClusterVerdict::Use => false,
                ClusterVerdict::Wait => c.is_up(),
                ClusterVerdict::Foreign | ClusterVerdict::Tie => {
                    c.is_up() || c.state == ConnectionState::Answered
                }
            });
        if let Some(slot) = refused {
            return Some(self.refuse(slot, verdicts[slot], now));
        }
        let accepted = self.iter().filter(|c| {
            c.state == ConnectionState::Answered && verdicts[c.id.slot] == ClusterVerdict::Use
        });
        let slot = active_node::first_to_establish(accepted)?;
        Some(self.establish(slot, now))
    }

    fn refuse(&mut self, slot: PoolSlot, verdict: ClusterVerdict, now: Timestamp) -> Transition {
        let greeting = self[slot].greeting.take();
        let cluster = greeting.as_ref().and_then(|hello| hello.cluster.as_ref());
        let id = cluster.expect("a server without an ID is not refused").id;
        let reason = match verdict {
            ClusterVerdict::Tie => {
                format!("the servers are not one cluster, and this one has the ID {id}")
            }
            ClusterVerdict::Wait => format!("the server has joined cluster {id}"),
            _ => format!("the server belongs to another cluster, with the ID {id}"),
        };
        let last = self[slot].failure();
        let is_repeated = matches!(last, Some(AttemptError::WrongCluster(last)) if *last == reason);
        if !is_repeated && verdict != ClusterVerdict::Wait {
            self.log(log::cluster_mismatch(&self[slot].address, &reason));
        }
        let transition = self.fail(slot, AttemptError::WrongCluster(reason), now);
        self[slot].greeting = greeting;
        transition
    }

    fn establish(&mut self, slot: PoolSlot, now: Timestamp) -> Transition {
        let hello = self[slot]
            .greeting
            .clone()
            .expect("the server has answered");
        self.log(log::connected(&self[slot]));
        if self[slot].failure().is_some() {
            self.active.require_verification();
        }
        self[slot].finish_handshake(&hello, now);
        if !hello.peers.is_empty() {
            self.peers.clone_from(&hello.peers);
        }
        self.active
            .handle_hello(&mut self.connections, slot, &hello, now);
        self.log_failover();
        if let Some(active) = &hello.active {
            self.handle_report(slot, active, now);
        }
        Transition::Established(slot)
    }

    /// Handles a hello or a status that names the `active` node. It stands for the redirect that a
    /// stalled node cannot send.
    pub(crate) fn handle_report(&mut self, from: PoolSlot, active: &Address, now: Timestamp) {
        if self.record_if_rival(from, active.as_str(), now) {
            return;
        }
        let is_outdated =
            |c: &Connection| c.is_stalled() && self.is_active(c.id.slot) && !c.leads_to(active);
        if let Some(slot) = self.iter().position(is_outdated) {
            self.handle_redirect(slot, active.as_str(), now);
        }
    }

    /// Handles the report of the server at `from` that `address` is active. Returns true if the
    /// client stays with its own node for now.
    pub(crate) fn record_if_rival(
        &mut self,
        from: PoolSlot,
        address: &str,
        now: Timestamp,
    ) -> bool {
        Address::parse(address).is_ok_and(|node| {
            self.active
                .record_if_rival(&mut self.connections, from, &node, now)
        })
    }

    /// Returns a node that was named earlier, once the client must move there after all.
    pub(crate) fn poll_successor(&mut self, now: Timestamp) -> Option<Address> {
        self.active.poll_successor(&mut self.connections, now)
    }

    /// Returns when to call [`Self::poll_successor`], even without another input.
    pub(crate) fn successor_deadline(&self) -> Option<Timestamp> {
        self.active.deadline(&self.connections)
    }

    fn log_failover(&mut self) {
        if let Some(node) = self.active.take_move() {
            self.log(log::failover(&node));
        }
    }

    /// Handles a request on `slot` that is still unanswered at its retransmission.
    pub(crate) fn handle_late_reply(&mut self, slot: PoolSlot, opcode: Opcode, now: Timestamp) {
        if !self.active.is_patient_with(&self.connections, slot) {
            self.suspect(slot, now);
        } else if opcode == Opcode::Renew {
            // A short lease would end before the connection counts as stalled.
            self.active.start_check(&mut self.connections, now);
        }
    }

    /// Handles the reply `unavailable` to `request`.
    pub(crate) fn handle_unavailable(
        &mut self,
        opcode: Opcode,
        request: Transmission,
        now: Timestamp,
    ) {
        if !self
            .active
            .tolerate_decline(&self.connections, opcode, request, now)
        {
            self.suspect(request.connection.slot, now);
        }
    }

    /// Prefers other nodes to the one at `slot`, which may be cut off from its cluster. This lasts
    /// until it serves a request or is reported to be active.
    fn suspect(&mut self, slot: PoolSlot, now: Timestamp) {
        if self.can_fail_over() {
            active_node::set_suspect(&mut self.connections, slot, true);
            self.connect_to_peers(now);
            self.start_reopening(now);
        }
    }

    /// Records that the node at `slot` has served a request.
    pub(crate) fn handle_result(&mut self, slot: PoolSlot, opcode: Opcode) {
        self.active
            .handle_result(&mut self.connections, slot, opcode);
    }

    /// Returns the ping that a pong answers, unless a later one has been sent.
    pub(crate) fn handle_pong(&mut self, slot: PoolSlot, tag: Option<Tag>) -> Option<Transmission> {
        let stream = &mut self[slot].stream;
        let ping = stream.ping.take_if(|ping| Some(ping.tag) == tag)?;
        stream.liveness.on_pong();
        self.record_reply(ping, true);
        self.active
            .handle_pong(&self.connections[slot], ping.sent_at);
        Some(ping)
    }

    /// Returns whether the active node has answered a request that was sent after `request`.
    pub(crate) fn has_accepted(&self, request: Transmission) -> bool {
        self[request.connection.slot].stream.served_sequence > request.sequence
    }

    /// Records that `request` was answered. `served` is false for redirects and errors.
    pub(crate) fn record_reply(&mut self, request: Transmission, served: bool) {
        let slot = request.connection.slot;
        // A node that has lost its role still answers pings, while it defers requests.
        let served = served && self.is_serving(slot);
        let Connection {
            stream, round_trip, ..
        } = &mut self[slot];
        *round_trip = Micros::min(
            *round_trip,
            stream.liveness.last_received() - request.sent_at,
        );
        stream.last_answered_sent_at = stream.last_answered_sent_at.max(request.sent_at);
        if served {
            stream.served_sequence = stream.served_sequence.max(request.sequence);
        }
    }

    /// Handles a redirect (`M`) received on `from`.
    pub(crate) fn handle_redirect(
        &mut self,
        from: PoolSlot,
        address: &str,
        now: Timestamp,
    ) -> Reachability {
        if self.record_if_rival(from, address, now) {
            return Reachability::Connected;
        }
        let reachability = self.set_active(address, Source::Redirect, now);
        if reachability == Reachability::Forbidden {
            self.active.disown(&mut self.connections[from]);
        }
        reachability
    }

    /// Handles a failover notification (`N`).
    pub(crate) fn handle_failover(&mut self, address: &str, now: Timestamp) -> Reachability {
        let reachability = self.set_active(address, Source::Announcement, now);
        // The node may have come up just after the last attempt, so shorten the backoff.
        if reachability == Reachability::Unreachable
            && let Some(slot) = (0..self.connections.len()).find(|slot| self.is_active(*slot))
            && let Some(failed_at) = self[slot].failed_at()
        {
            self[slot].state = ConnectionState::Backoff {
                until: failed_at + MIN_RECONNECT_DELAY,
            };
        }
        reachability
    }

    fn set_active(&mut self, address: &str, source: Source, now: Timestamp) -> Reachability {
        let Ok(address) = Address::parse(address) else {
            return Reachability::Forbidden;
        };
        if !self.is_connected_to(&address) {
            self.start_reopening(now);
        }
        if !self.discovery && !self.seeds().iter().any(|c| c.leads_to(&address)) {
            return Reachability::Forbidden;
        }
        let reachability = self.ensure_connection(&address, now);
        self.active.follow(&mut self.connections, &address, source);
        self.log_failover();
        reachability
    }

    pub(crate) fn connect(&mut self, slot: PoolSlot, now: Timestamp) {
        self.last_generation += 1;
        let connection = &mut self.connections[slot];
        connection.start_attempt(self.last_generation, now);
        self.events.push_back(ClientEvent::Connect {
            connection: connection.id,
            address: connection.address.clone(),
            rotation: slot.wrapping_add(connection.finished_attempts),
        });
    }

    pub(crate) fn log(&mut self, record: LogRecord) {
        self.events.push_back(ClientEvent::Log(record));
    }

    /// Resets the open connection in `slot` and schedules its reconnect.
    pub(crate) fn fail(
        &mut self,
        slot: PoolSlot,
        error: AttemptError,
        now: Timestamp,
    ) -> Transition {
        let was_up = self[slot].is_up();
        let was_active = self.is_active(slot);
        let may_have_rival = self[slot].is_priority_node();
        let address = self[slot].address.clone();
        let reconnect_at = if was_up {
            self.log(log::disconnected(&self[slot], &error, now));
            now + self.with_jitter(RECONNECT_INTERVAL)
        } else {
            self.log(log::connect_failed(&address, &error, &self.connections));
            let backoff = self.with_jitter(self.backoff(slot));
            now.max(self[slot].attempt_started_at + backoff)
        };
        self[slot].record_failure(error, now);
        let transition = self.close(slot, true);
        let needed = self.is_needed(slot);

        // A server that is shutting down would accept the connection only to close it again.
        let redials = needed && was_up && !self[slot].is_leaving() && !self[slot].is_flapping();
        // Requests wait for the redial of a named node, instead of trying the other side of a split.
        if was_active && !(redials && may_have_rival) {
            self.active.forget_if_unreachable(&self.connections);
        }
        // If one side of a split brain crashes, the other serves without announcing anything.
        if was_up && was_active && !self.iter().any(|c| c.is_up() && c.address == address) {
            self.active.require_verification();
        }

        if redials {
            self.connect(slot, now);
        } else if needed {
            self[slot].state = ConnectionState::Backoff {
                until: reconnect_at,
            };
        }
        transition
    }

    /// Closes the socket in `slot` and discards its buffers.
    pub(crate) fn close(&mut self, slot: PoolSlot, reset: bool) -> Transition {
        debug_assert!(!self[slot].is_down(), "each `Connect` has one `Close`");
        let connection = self[slot].id;
        self.events
            .push_back(ClientEvent::Close { connection, reset });
        self[slot].greeting = None;
        self[slot].evidence.on_close();
        let SocketState {
            served_sequence,
            uses_disconnect_timer,
            ..
        } = std::mem::take(&mut self[slot].stream);
        match std::mem::replace(&mut self[slot].state, ConnectionState::Unused) {
            ConnectionState::Established => Transition::Lost {
                connection,
                served_sequence,
                used_disconnect_timer: uses_disconnect_timer,
            },
            _ => Transition::ConnectFailed(slot),
        }
    }

    /// Closes all connections permanently.
    pub(crate) fn shut_down(&mut self) {
        self.closed = true;
        self.selector = Selector::default();
        self.reopening = None;
        for slot in 0..self.connections.len() {
            if !self[slot].is_down() {
                self.close(slot, false);
            }
            self[slot].state = ConnectionState::Unused;
        }
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(&self) {
        assert!(self.connections.len() <= self.seed_count + MAX_DISCOVERED);
        for (slot, connection) in self.iter().enumerate() {
            connection.check_invariants();
            assert_eq!(connection.id.slot, slot);
            assert_eq!(connection.is_seed, slot < self.seed_count);
            assert!(connection.id.generation <= self.last_generation);
            if connection.is_seed || self.closed {
                let is_unused = connection.state == ConnectionState::Unused;
                assert_eq!(is_unused, self.closed, "seed {slot} is never dialed again");
            }
            if !self.discovery {
                let is_listed = |seed: &Connection| seed.address == connection.address;
                assert!(self.seeds().iter().any(is_listed), "an unlisted address");
            }
            if connection.state == ConnectionState::Answered {
                let is_dialing = |c: &Connection| c.is_connecting() && c.deadline(0).is_some();
                let is_decided_later =
                    self.selector.deadline().is_some() || self.iter().any(is_dialing);
                assert!(is_decided_later, "hello {slot} never gets a verdict");
            }
        }
        self.active.check_invariants(&self.connections);
    }
}

impl Index<PoolSlot> for Pool {
    type Output = Connection;

    fn index(&self, slot: PoolSlot) -> &Connection {
        &self.connections[slot]
    }
}

impl IndexMut<PoolSlot> for Pool {
    fn index_mut(&mut self, slot: PoolSlot) -> &mut Connection {
        &mut self.connections[slot]
    }
}
