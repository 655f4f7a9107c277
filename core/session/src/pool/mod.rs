//! The connection pool: which servers to connect to, and when to reconnect.
//!
//! *Seed* connections go to the configured addresses and are always maintained. *Discovered*
//! connections go to addresses learned from servers and are closed when no longer needed.
//! A *spare* connection goes to the address of a stalled one, and is closed in the same way.
//! [`redial`] decides when to dial again in search of a node that answers.
//! [`active_node`] decides which node the requests go to.

pub(crate) mod active_node;
pub(crate) mod cluster_selector;
pub(crate) mod connection;
pub(crate) mod hello;
pub(crate) mod liveness;
pub(crate) mod redial;

use crate::Address;
use crate::durations::{
    MAX_RECONNECT_INTERVAL, MIN_RECONNECT_DELAY, RECONNECT_INTERVAL, SILENT_DIAL,
};
use crate::error::Error;
use crate::io::{ClientEvent, PoolConnectionId, PoolSlot, SessionConfig};
use crate::log::{LogLevel, LogRecord};
use crate::tags::Tags;
use crate::text::escape_line;
use crate::time::{Micros, Timestamp, from_duration, seconds};
use crate::types::FollowRedirects;
use active_node::{ActiveNode, Source};
use cluster_selector::{ClusterReport, ClusterVerdict, Selector, ServerReport};
use connection::{AttemptError, Connection, ConnectionState, Greeting, SocketState, Transmission};
use fairlock_protocol::{HelloReply, Opcode, Tag};
use liveness::Verdict;
use redial::ReopenSchedule;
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
    pub(crate) reopening: Option<ReopenSchedule>,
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

    pub(crate) fn is_seed_healthy(&self) -> bool {
        let is_usable = |c: &Connection| c.is_healthy() && c.is_responsive();
        self.seeds().iter().any(is_usable)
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
            let message = format!("cluster ID changed from {old} to {new}; locks may be lost");
            self.warn("cluster_changed", message);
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
            let address = self[slot].address.clone();
            self.log(LogLevel::Warn, "cluster_mismatch", &address, &reason);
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
        let address = self[slot].address.clone();
        if self[slot].failure().is_some() {
            self.log(
                LogLevel::Info,
                "reconnected",
                &address,
                "connection restored",
            );
            self.active.require_verification();
        } else {
            self.log(
                LogLevel::Debug,
                "connected",
                &address,
                "connection established",
            );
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
            self.log(LogLevel::Info, "failover", &node, "active node changed");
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
            redial::start_reopening(self, now);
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

    /// Returns whether `slot` and all other connections to its node are stalled, while requests
    /// wait for such a node.
    pub(crate) fn needs_spare(&self, slot: PoolSlot) -> bool {
        let is_cut_off = |stalled: &Connection| {
            let is_alternative = |c: &Connection| c.is_responsive() && c.node == stalled.node;
            stalled.is_stalled() && !self.iter().any(is_alternative)
        };
        let is_blocked = |c: &Connection| c.blocking_since().is_some() && is_cut_off(c);
        is_cut_off(&self[slot]) && self.iter().any(is_blocked)
    }

    /// Returns whether `connection` was not configured, and is not the only one to its address.
    pub(crate) fn is_spare(&self, connection: &Connection) -> bool {
        !connection.is_seed && self.siblings(connection.id.slot).next().is_some()
    }

    /// Returns the other connections to the address of `slot`, including planned ones.
    pub(crate) fn siblings(&self, slot: PoolSlot) -> impl Iterator<Item = &Connection> {
        self.iter().filter(move |c| {
            c.id.slot != slot
                && c.address == self[slot].address
                && c.state != ConnectionState::Unused
        })
    }

    /// Returns the stalled connections whose requests should move, now that `ping` was answered.
    ///
    /// Only a ping that was sent after the stall shows that its connection is faster. Otherwise the
    /// requests on a slow path would move back and forth, and never stay for their replies.
    pub(crate) fn overtaken_by(&self, ping: Transmission) -> Vec<PoolConnectionId> {
        let faster = &self[ping.connection.slot];
        let is_overtaken = |c: &&Connection| {
            c.stream
                .liveness
                .stalled_at()
                .is_some_and(|at| at <= ping.sent_at)
                && self.can_stand_in(faster, c)
                && (faster.is_healthy() || !c.is_healthy())
        };
        self.iter().filter(is_overtaken).map(|c| c.id).collect()
    }

    /// Returns whether `other` is responsive, and leads to the active node if `connection` does.
    fn can_stand_in(&self, other: &Connection, connection: &Connection) -> bool {
        other.is_responsive()
            && (self.is_active(other.id.slot) || !self.is_active(connection.id.slot))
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
            redial::start_reopening(self, now);
        }
        if !self.discovery && !self.seeds().iter().any(|c| c.leads_to(&address)) {
            return Reachability::Forbidden;
        }
        let reachability = self.ensure_connection(&address, now);
        self.active.follow(&mut self.connections, &address, source);
        self.log_failover();
        reachability
    }

    /// Connects to `address` unless a connection exists or has just failed.
    fn ensure_connection(&mut self, address: &Address, now: Timestamp) -> Reachability {
        if self.is_connected_to(address) {
            return Reachability::Connected;
        }
        if let Some(slot) = self
            .iter()
            .position(|c| c.is_connecting() && c.leads_to(address))
        {
            return Reachability::Connecting(slot);
        }
        let known = self.iter().position(|c| c.leads_to(address));
        match known.or_else(|| self.add_discovered(address)) {
            Some(slot) if !self[slot].failed_within(MIN_RECONNECT_DELAY, now) => {
                self.connect(slot, now);
                Reachability::Connecting(slot)
            }
            _ => Reachability::Unreachable,
        }
    }

    pub(crate) fn add_discovered(&mut self, address: &Address) -> Option<PoolSlot> {
        let slot = (self.seed_count..self.seed_count + MAX_DISCOVERED).find(|slot| {
            self.connections
                .get(*slot)
                .is_none_or(|c| c.state == ConnectionState::Unused)
        })?;
        let connection = Connection::new(slot, address.clone(), false);
        match self.connections.get_mut(slot) {
            Some(unused) => *unused = connection,
            None => self.connections.push(connection),
        }
        Some(slot)
    }

    /// Connects to all peers while no seed is healthy, or to one if there is no standby connection.
    pub(crate) fn connect_to_peers(&mut self, now: Timestamp) {
        let seed_healthy = self.is_seed_healthy();
        if !self.discovery || (seed_healthy && self.has_standby_connection(None)) {
            return;
        }
        // An extended backoff is only acceptable while a seed is healthy.
        let normal_backoff = RECONNECT_INTERVAL + max_jitter(RECONNECT_INTERVAL);
        let is_maintained = |c: &Connection| match c.state {
            ConnectionState::Unused => false,
            ConnectionState::Backoff { until } => {
                seed_healthy || c.failed_at().is_none_or(|at| until <= at + normal_backoff)
            }
            _ => true,
        };
        for peer in self.peers.clone() {
            if self.iter().any(|c| c.leads_to(&peer) && is_maintained(c)) {
                continue;
            }
            if self.ensure_connection(&peer, now) != Reachability::Unreachable && seed_healthy {
                return;
            }
        }
    }

    /// Returns whether a connection other than `except` leads, or may soon lead, to a standby.
    ///
    /// A standby announces a failover immediately. Without one, the client would only notice a
    /// paused active node through a ping timeout.
    fn has_standby_connection(&self, except: Option<PoolSlot>) -> bool {
        self.iter()
            .filter(|c| Some(c.id.slot) != except)
            .any(|c| match c.state {
                ConnectionState::Unused | ConnectionState::Backoff { .. } => false,
                ConnectionState::Connecting
                | ConnectionState::Handshaking
                | ConnectionState::Answered => {
                    !self.is_spare(c) && (!c.is_seed || c.finished_attempts == 0)
                }
                ConnectionState::Established => !self.is_active(c.id.slot),
            })
    }

    /// Returns whether `slot` should be kept open, or reconnected if it is down.
    fn is_needed(&self, slot: PoolSlot) -> bool {
        let connection = &self[slot];
        if connection.is_seed {
            return true;
        }
        if self.is_spare(connection) {
            let is_redundant = self
                .siblings(slot)
                .any(|c| self.can_stand_in(c, connection));
            return (connection.is_up() && !is_redundant)
                || self.siblings(slot).any(|c| self.needs_spare(c.id.slot));
        }
        if self
            .active()
            .is_some_and(|active| connection.leads_to(active))
        {
            return true;
        }
        let redundant = self.is_seed_healthy() && self.has_standby_connection(Some(slot));
        self.discovery && !redundant && self.peers.iter().any(|peer| connection.leads_to(peer))
    }

    /// Ends the backoff of seeds that failed at least `delay` ago, unless they rejected the client.
    pub(crate) fn reconnect_seeds(&mut self, delay: Micros, now: Timestamp) {
        for slot in 0..self.seed_count {
            let seed = &self[slot];
            if matches!(seed.state, ConnectionState::Backoff { .. })
                && !seed.failed_within(delay, now)
                && !seed.is_rejected()
            {
                self.connect(slot, now);
            }
        }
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

    fn log(&mut self, level: LogLevel, event: &'static str, server: &Address, message: &str) {
        self.events.push_back(ClientEvent::Log(LogRecord {
            server: Some(escape_line(server.as_str())),
            ..LogRecord::new(level, event, &format!("{message} (server {server})"))
        }));
    }

    /// Logs why a call that never gives up is not making progress.
    pub(crate) fn log_outage(&mut self, error: &Error) {
        self.warn("outage", format!("{error}; still retrying"));
    }

    fn warn(&mut self, event: &'static str, message: String) {
        let record = LogRecord::new(LogLevel::Warn, event, &message);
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
            let message = format!("connection lost: {error}");
            let level = match self[slot].stream.liveness.has_slept(now) {
                true => LogLevel::Debug,
                false => LogLevel::Warn,
            };
            self.log(level, "disconnected", &address, &message);
            now + self.with_jitter(RECONNECT_INTERVAL)
        } else {
            let message = format!("cannot connect: {error}");
            // While another node serves, no call reports this before the failover that it breaks.
            let is_known = self.iter().any(|c| {
                c.address == address && c.failure().is_some_and(AttemptError::is_misconfiguration)
            });
            let level = match error.is_misconfiguration() && !is_known {
                true => LogLevel::Warn,
                false => LogLevel::Debug,
            };
            self.log(level, "connect_failed", &address, &message);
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

    fn backoff(&self, slot: PoolSlot) -> Micros {
        if self[slot].is_seed || !self.is_seed_healthy() || self.is_active(slot) {
            return RECONNECT_INTERVAL;
        }
        (RECONNECT_INTERVAL << self[slot].consecutive_failures.min(4)).min(MAX_RECONNECT_INTERVAL)
    }

    /// Randomizes an interval so that clients do not all reconnect at once.
    fn with_jitter(&mut self, interval: Micros) -> Micros {
        let jitter = max_jitter(interval);
        self.rng.u64(interval - jitter..=interval + jitter)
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

fn max_jitter(interval: Micros) -> Micros {
    interval / 10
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
