//! Several sessions against a model server over a faulty, seeded network.
//!
//! Connections break and stall, requests arrive late, and the server restarts. The test checks
//! that clients hold only locks that the server granted, retries are deduplicated, waits end on
//! time, and nothing leaks. Locks end in every possible way, and clients close and are replaced,
//! which adds three invariants: only the holder releases a lock, its release arrives, and a closed
//! session without locks finishes.
//!
//! A lock is *collected* if the garbage collector has freed its handle without a release.

use super::model::{Model, SocketId};
use super::*;
use fairlock_protocol::Request;
use std::collections::{BTreeSet, VecDeque};

/// The number of open sessions.
const CLIENTS: usize = 3;
const KEYS: [&str; 2] = ["k", "l"];
/// The limit on the pending acquires of one client.
const MAX_ACQUIRES: usize = 4;
const MAX_WAIT_MS: u64 = 2_000;
const MAX_LEASE_MS: u64 = 8_000;
/// How long a closed session can outlive its last handle. A collected lock has the rest of its
/// lease, which a renewal in flight can start once more.
const LINGER: Micros = 2 * MAX_LEASE_MS * MS;

// The rates and durations below are empirical. A step takes 1 ms, so an event that happens once in
// N steps has a mean interval of N ms.

/// The mean time between two restarts of the server.
const MEAN_UPTIME_MS: u64 = 8_000;
/// Replaces `MEAN_UPTIME_MS` while a client has a lock. Locks are held only briefly, so few outages
/// would otherwise delay a release.
const MEAN_UPTIME_WHILE_HOLDING_MS: u64 = 200;
const MAX_SHORT_OUTAGE_MS: u64 = 2_000;
/// Lets some outages outlast the retransmissions of a release.
const MAX_LONG_OUTAGE_MS: u64 = 2 * RETRANSMIT_TIMEOUT / MS;

// The faults of each connection.
const BREAK_INTERVAL_MS: u64 = 400;
const STALL_INTERVAL_MS: u64 = 600;
const MAX_STALL_MS: u64 = 3_000;
const MAX_DIAL_MS: u64 = 5;
const MAX_LATENCY_MS: u64 = 3;

// The actions of each application.
const ACQUIRE_INTERVAL_MS: u64 = 20;
const CANCEL_INTERVAL_MS: u64 = 60;
const END_LOCK_INTERVAL_MS: u64 = 15;
const CLOSE_INTERVAL_MS: u64 = 10_000;

/// A xorshift generator.
struct Rng(u64);

impl Rng {
    fn new(seed: u64) -> Rng {
        // Spread a small seed over all bits, and avoid the state 0, which xorshift never leaves.
        Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    /// Returns a number below `bound`.
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % bound
    }

    /// Returns true with probability `1 / times`.
    fn once_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }

    /// Returns the time that one line or batch of lines spends in transit.
    fn latency(&mut self) -> Micros {
        self.below(MAX_LATENCY_MS + 1) * MS
    }
}

/// A line in transit.
struct Packet {
    arrives_at: Timestamp,
    line: String,
}

/// A connection and the lines in transit on it.
struct Path {
    client: usize,
    id: PoolConnectionId,
    socket: SocketId,
    requests: VecDeque<Packet>,
    replies: VecDeque<Packet>,
    stalled_until: Timestamp,
    /// The client has closed its end. Lines in transit may still reach the server.
    client_closed: bool,
    /// The server has closed its end.
    server_closed: bool,
}

impl Path {
    fn has_request_due(&self, now: Timestamp) -> bool {
        !self.server_closed && self.is_due(self.requests.front(), now)
    }

    fn has_reply_due(&self, now: Timestamp) -> bool {
        !self.client_closed && self.is_due(self.replies.front(), now)
    }

    fn is_due(&self, packet: Option<&Packet>, now: Timestamp) -> bool {
        !self.is_stalled(now) && packet.is_some_and(|packet| packet.arrives_at <= now)
    }

    fn is_stalled(&self, now: Timestamp) -> bool {
        now < self.stalled_until
    }
}

/// A connection attempt in progress.
struct Dial {
    client: usize,
    id: PoolConnectionId,
    ends_at: Timestamp,
}

#[derive(Clone, Copy)]
struct PendingAcquire {
    call: CallId,
    /// When the call must have completed, if its wait is limited.
    deadline: Option<Timestamp>,
}

/// An application's handle of a lock.
struct Handle {
    lock: LockId,
    token: Token,
    key: Key,
}

/// A session, and the application that uses it.
struct Client {
    session: Session,
    /// The calls that have not completed.
    calls: BTreeSet<CallId>,
    /// The acquires and campaigns among them.
    acquires: Vec<PendingAcquire>,
    /// The handles of its locks, oldest first.
    handles: Vec<Handle>,
    /// The locks that were not released when their handles were garbage collected.
    collected: Vec<LockId>,
    /// The locks that have been reported lost.
    lost: Vec<LockId>,
    /// The grants that the application has given up, until the server receives their releases.
    pending_releases: BTreeSet<Token>,
    is_closed: bool,
    is_finished: bool,
    /// When the session was last open, or had a lock with a handle.
    last_needed: Timestamp,
}

impl Client {
    fn new(session: Session) -> Client {
        Client {
            session,
            calls: BTreeSet::new(),
            acquires: Vec::new(),
            handles: Vec::new(),
            collected: Vec::new(),
            lost: Vec::new(),
            pending_releases: BTreeSet::new(),
            is_closed: false,
            is_finished: false,
            last_needed: Timestamp::ZERO,
        }
    }

    fn submit(&mut self, command: Command, now: Timestamp) -> CallId {
        let call = self.session.submit(command, now);
        self.session.check_invariants();
        self.calls.insert(call);
        call
    }

    fn cancel(&mut self, call: CallId, now: Timestamp) {
        self.session.cancel(call, now);
        self.session.check_invariants();
    }

    /// Returns the handles of the locks that the session considers held. Unlike a lock's status,
    /// this includes a campaign that has been notified of the close.
    fn held(&self, now: Timestamp) -> impl Iterator<Item = &Handle> {
        let handles = self.handles.iter();
        handles.filter(move |handle| self.session.is_held(handle.lock, now))
    }
}

/// A way in which an application gives up the handle of a lock.
#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Collect,
    Discard,
    Release,
    Finish,
    Drop,
}

impl Ending {
    fn random(rng: &mut Rng) -> Ending {
        const COMMON: [Ending; 4] = [
            Ending::Discard,
            Ending::Release,
            Ending::Finish,
            Ending::Drop,
        ];
        // A collected lock blocks its key for long, so that is rare.
        const COLLECT_ONCE_IN: u64 = 40;

        match rng.below(COLLECT_ONCE_IN) {
            0 => Ending::Collect,
            number => COMMON[number as usize % COMMON.len()],
        }
    }
}

struct Simulation {
    seed: u64,
    now: Timestamp,
    rng: Rng,
    model: Model,
    /// The server knows each client by its index here, so a replacement is a new client.
    clients: Vec<Client>,
    dials: Vec<Dial>,
    paths: Vec<Path>,
    last_socket: SocketId,
    /// When the server is up again.
    down_until: Timestamp,
    /// Whether faults and calls are still being injected.
    is_injecting: bool,
    /// The number of locks acquired so far.
    grants: u32,
    /// The grants that an application has received and has not asked to release.
    in_use: BTreeSet<Token>,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut sim = Simulation {
            seed,
            now: Timestamp(50 * SECOND),
            rng: Rng::new(seed),
            model: Model::default(),
            clients: Vec::new(),
            dials: Vec::new(),
            paths: Vec::new(),
            last_socket: 0,
            down_until: Timestamp::ZERO,
            is_injecting: true,
            grants: 0,
            in_use: BTreeSet::new(),
        };

        for _ in 0..CLIENTS {
            sim.add_client();
        }
        sim
    }

    fn add_client(&mut self) {
        let index = self.clients.len();
        let config = SessionConfig {
            id: ClientId([index as u8; 16]),
            connect_timeout: Duration::from_secs(1),
            // The clients take turns with 0, 1 and 2 s.
            retry_for: Duration::from_secs((index % CLIENTS) as u64),
            seed: self.seed + index as u64,
            ..default_config(&["a:1"])
        };
        self.clients
            .push(Client::new(Session::new(config, self.now)));
    }

    /// Returns the indices of the clients whose sessions have not finished.
    fn running(&self) -> Vec<usize> {
        let indices = 0..self.clients.len();
        Vec::from_iter(indices.filter(|index| !self.clients[*index].is_finished))
    }

    fn run(&mut self, time: Micros) {
        for _ in 0..time / MS {
            self.step();
        }
    }

    /// Advances the simulation by 1 ms, and checks its invariants.
    fn step(&mut self) {
        self.now += MS;

        if self.is_injecting {
            self.inject_faults();
            for index in self.running() {
                self.inject_calls(index);
            }
        }

        self.finish_dials();
        self.deliver();
        self.model.advance(self.now);
        self.route_replies();

        for index in self.running() {
            self.clients[index].session.handle_timeout(self.now);
            self.pump(index);
        }

        for client in &mut self.clients {
            if !client.is_closed || !client.handles.is_empty() {
                client.last_needed = self.now;
            }
        }
        self.check();
    }

    /// May restart the server, and may break or stall each connection.
    fn inject_faults(&mut self) {
        let is_holding = self.clients.iter().any(|client| !client.handles.is_empty());
        let mean_uptime_ms = if is_holding {
            MEAN_UPTIME_WHILE_HOLDING_MS
        } else {
            MEAN_UPTIME_MS
        };
        if self.now >= self.down_until && self.rng.once_in(mean_uptime_ms) {
            self.restart();
        }

        for index in 0..self.paths.len() {
            if self.rng.once_in(BREAK_INTERVAL_MS) {
                self.break_path(index);
            } else if self.rng.once_in(STALL_INTERVAL_MS) {
                let stall = self.rng.below(MAX_STALL_MS) * MS;
                self.paths[index].stalled_until = self.now + stall;
            }
        }
    }

    /// Restarts the server after a crash or a graceful shutdown. Its locks survive.
    fn restart(&mut self) {
        let may_be_long = self.rng.once_in(4);
        let max_outage_ms = if may_be_long {
            MAX_LONG_OUTAGE_MS
        } else {
            MAX_SHORT_OUTAGE_MS
        };
        self.down_until = self.now + self.rng.below(max_outage_ms) * MS;

        let is_graceful = self.rng.once_in(2);
        if is_graceful {
            self.model.refuse_waiters();
            self.route_replies();
        }

        for path in &mut self.paths {
            if !path.server_closed {
                path.server_closed = true;
                path.requests.clear();
                self.model.close(path.socket, self.now);
            }
        }
    }

    /// Breaks a connection. Usually both ends notice at once, and the lines in transit are lost.
    /// Otherwise the client notices first, and its requests still arrive.
    fn break_path(&mut self, index: usize) {
        let client_notices_first = self.rng.pick(&[false, true, false]);
        let path = &mut self.paths[index];
        if path.client_closed || path.server_closed {
            return;
        }

        path.client_closed = true;
        if !client_notices_first {
            path.server_closed = true;
            self.model.close(path.socket, self.now);
        }

        let client = path.client;
        let session = &mut self.clients[client].session;
        session.handle_disconnected(path.id, io_error("reset"), self.now);
        self.pump(client);
    }

    /// Lets an application act at random.
    fn inject_calls(&mut self, index: usize) {
        if self.rng.once_in(CLOSE_INTERVAL_MS) {
            self.close(index);
        }

        let may_acquire = self.clients[index].acquires.len() < MAX_ACQUIRES;
        if self.rng.once_in(ACQUIRE_INTERVAL_MS) && may_acquire {
            self.acquire(index);
        }

        let client = &mut self.clients[index];
        if self.rng.once_in(CANCEL_INTERVAL_MS) && !client.acquires.is_empty() {
            let acquire = self.rng.pick(&client.acquires);
            client.cancel(acquire.call, self.now);
        }

        if self.rng.once_in(END_LOCK_INTERVAL_MS) && !client.handles.is_empty() {
            let ending = Ending::random(&mut self.rng);
            self.end_lock(index, ending);
        }

        self.pump(index);
    }

    /// Closes a client, perhaps again. While calls are injected, a new client takes its place.
    fn close(&mut self, index: usize) {
        let client = &mut self.clients[index];
        client.submit(Command::Close, self.now);
        if client.is_closed {
            return;
        }

        client.is_closed = true;
        client.last_needed = self.now;
        if self.is_injecting {
            self.add_client();
        }
    }

    /// Starts an acquire or a campaign with random options.
    fn acquire(&mut self, index: usize) {
        let key = Key::new(self.rng.pick(&KEYS).as_bytes()).expect("a key");
        let options = random_options(&mut self.rng);
        let deadline = match options.wait {
            // Allow for the reply grace period and one step.
            Wait::For(time) => Some(self.now + time.0 * MS + REPLY_GRACE + MS),
            Wait::No | Wait::Forever => None,
        };

        let is_campaign = self.rng.once_in(4);
        let command = if is_campaign {
            Command::Campaign { key, options }
        } else {
            Command::Acquire { key, options }
        };

        let client = &mut self.clients[index];
        let call = client.submit(command, self.now);
        client.acquires.push(PendingAcquire { call, deadline });
    }

    /// Gives up the handle of a client's oldest lock.
    fn end_lock(&mut self, index: usize, ending: Ending) {
        let now = self.now;
        let client = &mut self.clients[index];
        let Handle { lock, token, .. } = client.handles.remove(0);
        if ending != Ending::Collect {
            client.pending_releases.insert(token);
            self.in_use.remove(&token);
        }

        match ending {
            Ending::Collect => {
                client.session.handle_collected(lock, now);
                client.collected.push(lock);
            }
            Ending::Discard => client.session.discard_lock(lock, now),
            Ending::Release => {
                client.submit(Command::ReleaseLock { lock }, now);
                client.session.drop_lock(lock, now);
            }
            Ending::Finish => {
                client.submit(Command::FinishLock { lock }, now);
                client.session.drop_lock(lock, now);
            }
            Ending::Drop => client.session.drop_lock(lock, now),
        }
        client.session.check_invariants();
    }

    /// Handles a session's events, and puts its requests on their paths.
    fn pump(&mut self, index: usize) {
        self.clients[index].session.check_invariants();
        while let Some(event) = self.clients[index].session.poll_event() {
            self.handle_event(index, event);
        }
        self.send_requests(index);
    }

    fn handle_event(&mut self, index: usize, event: ClientEvent) {
        let client = &mut self.clients[index];
        match event {
            ClientEvent::Connect { connection, .. } => {
                let dial_ms = 1 + self.rng.below(MAX_DIAL_MS);
                self.dials.push(Dial {
                    client: index,
                    id: connection,
                    ends_at: self.now + dial_ms * MS,
                });
            }
            ClientEvent::Close { connection, .. } => {
                for path in &mut self.paths {
                    if path.client == index && path.id == connection {
                        path.client_closed = true;
                    }
                }
            }
            ClientEvent::Completed { call, result } => self.complete(index, call, result),
            ClientEvent::Lost { lock, .. } => {
                assert!(!client.lost.contains(&lock), "duplicate loss event");
                client.lost.push(lock);
            }
            ClientEvent::Log(_) => {}
            ClientEvent::Finished => {
                let held = client.held(self.now).count();
                assert_eq!(held, 0, "a session finished with a held lock");
                client.is_finished = true;
            }
        }
    }

    fn complete(&mut self, index: usize, call: CallId, result: Result<CallOutcome, Error>) {
        let client = &mut self.clients[index];
        assert!(client.calls.contains(&call), "completed twice");
        client.calls.remove(&call);
        client.acquires.retain(|acquire| acquire.call != call);

        if let Ok(CallOutcome::Acquired {
            lock, key, token, ..
        }) = result
        {
            let is_known = KEYS.iter().any(|known| known.as_bytes() == key.bytes());
            assert!(is_known, "a grant of an unknown key");

            self.grants += 1;
            self.in_use.insert(token);
            client.handles.push(Handle { lock, token, key });
        }
    }

    /// Moves a session's requests from its send buffers to its paths.
    fn send_requests(&mut self, index: usize) {
        for path in &mut self.paths {
            if path.client != index || path.client_closed {
                continue;
            }
            let lines = take_lines(&mut self.clients[index].session, path.id);
            if lines.is_empty() {
                continue;
            }

            let arrives_at = self.now + self.rng.latency();
            for line in lines {
                if let Some(token) = released_token(&line) {
                    let is_in_use = self.in_use.contains(&token);
                    assert!(!is_in_use, "a release that the holder did not ask for");
                }
                path.requests.push_back(Packet { arrives_at, line });
            }
        }
    }

    /// Completes, refuses or drops the dials that are due.
    fn finish_dials(&mut self) {
        let now = self.now;
        let is_down = now < self.down_until;
        let due = Vec::from_iter(self.dials.extract_if(.., |dial| dial.ends_at <= now));

        for dial in due {
            // A server that is down drops half of the dials, and refuses the others. Some dials are
            // refused even while it is up.
            let is_dropped = is_down && self.rng.once_in(2);
            let is_refused = is_down || (self.is_injecting && self.rng.once_in(4));

            let session = &mut self.clients[dial.client].session;
            let is_still_wanted = session.send_buffer(dial.id).is_some();
            if is_dropped {
                // The session's `connect_timeout` ends the dial.
            } else if is_refused {
                session.handle_disconnected(dial.id, io_error("refused"), now);
            } else if is_still_wanted {
                session.handle_connected(dial.id, now);
                self.open_path(&dial);
            }

            self.pump(dial.client);
        }
    }

    fn open_path(&mut self, dial: &Dial) {
        self.last_socket += 1;
        self.model.open(self.last_socket, dial.client);
        self.paths.push(Path {
            client: dial.client,
            id: dial.id,
            socket: self.last_socket,
            requests: VecDeque::new(),
            replies: VecDeque::new(),
            stalled_until: Timestamp::ZERO,
            client_closed: false,
            server_closed: false,
        });
    }

    /// Delivers the lines that are due, and removes the paths that both ends have closed.
    fn deliver(&mut self) {
        for index in 0..self.paths.len() {
            // A delivery may cause a line in the other direction that is due at once.
            loop {
                if self.paths[index].has_request_due(self.now) {
                    self.deliver_request(index);
                } else if self.paths[index].has_reply_due(self.now) {
                    self.deliver_reply(index);
                } else {
                    break;
                }
            }
            self.propagate_close(index);
        }

        self.paths
            .retain(|path| !(path.client_closed && path.server_closed));
    }

    fn deliver_request(&mut self, index: usize) {
        let path = &mut self.paths[index];
        let request = path.requests.pop_front().expect("a request").line;

        // The model has no handshake.
        if request.starts_with('H') {
            path.replies.push_back(Packet {
                arrives_at: self.now + MS,
                line: "H 1 role=active node=a:1 active=a:1 peers=a:1 server=0\n".to_owned(),
            });
            return;
        }

        if let Some(token) = released_token(&request) {
            self.clients[path.client].pending_releases.remove(&token);
        }
        self.model.handle(path.socket, &request, self.now);
        self.route_replies();
    }

    fn deliver_reply(&mut self, index: usize) {
        let path = &mut self.paths[index];
        let reply = path.replies.pop_front().expect("a reply").line;

        let client = path.client;
        let session = &mut self.clients[client].session;
        session.handle_bytes(path.id, reply.as_bytes(), self.now);
        self.pump(client);
    }

    /// Lets one end of a path notice that the other has closed, after the last line in transit.
    fn propagate_close(&mut self, index: usize) {
        let now = self.now;
        let path = &mut self.paths[index];
        let only_client_closed = path.client_closed && !path.server_closed;
        let only_server_closed = path.server_closed && !path.client_closed;

        if only_client_closed && path.requests.is_empty() {
            path.server_closed = true;
            self.model.close(path.socket, now);
        } else if only_server_closed && path.replies.is_empty() && !path.is_stalled(now) {
            path.client_closed = true;
            let client = path.client;
            let session = &mut self.clients[client].session;
            session.handle_disconnected(path.id, io_error("ended"), now);
            self.pump(client);
        }
    }

    /// Puts the server's replies on their paths, with random delays that preserve their order.
    fn route_replies(&mut self) {
        for (socket, line) in self.model.take_replies() {
            let mut arrives_at = self.now + self.rng.latency();
            let Some(path) = self.paths.iter_mut().find(|path| path.socket == socket) else {
                continue;
            };

            if let Some(previous) = path.replies.back() {
                arrives_at = arrives_at.max(previous.arrives_at);
            }
            path.replies.push_back(Packet { arrives_at, line });
        }
    }

    /// Checks the invariants that hold after every step.
    fn check(&self) {
        for acquire in self.clients.iter().flat_map(|client| &client.acquires) {
            let is_late = acquire.deadline.is_some_and(|deadline| self.now > deadline);
            assert!(!is_late, "wait exceeded: {:?}", acquire.call);
        }

        for index in self.running() {
            let client = &self.clients[index];
            assert!(
                self.now <= client.last_needed + LINGER,
                "a closed session without locks did not finish"
            );

            for handle in client.held(self.now) {
                let holder = self.model.holder(handle.key.bytes());
                let holder = holder.expect("a client holds a key that is free on the server");
                assert_eq!(holder.client(), index, "another client holds the key");
                assert_eq!(holder.token, handle.token, "another grant holds the key");
            }

            // This checks only the model, which merges the attempts of an acquire. A retry under a
            // new tag number would be an extra entry, which `check_agreement` looks for.
            let entries = self.model.entries(index);
            let distinct = BTreeSet::from_iter(&entries);
            assert_eq!(distinct.len(), entries.len(), "duplicate request");
        }
    }

    /// Stops the faults, checks that clients and server agree, then checks for leaks.
    fn end(&mut self) {
        // Far more than a round trip, and far less than any lease.
        const CLEANUP_TIME: Micros = 100 * MS;

        self.is_injecting = false;
        self.down_until = Timestamp::ZERO;
        for path in &mut self.paths {
            path.stalled_until = Timestamp::ZERO;
        }

        // Let clients reconnect, and let the leases of unconfirmed releases expire.
        self.run(MAX_LEASE_MS * MS + SECOND);
        self.check_agreement();

        // Once the applications have given up everything, only collected locks may remain.
        self.abandon_calls_and_locks();
        self.run(CLEANUP_TIME);
        for index in self.running() {
            let entries = self.model.entries(index).len();
            let collected = self.clients[index].collected.len();
            assert!(entries <= collected, "leaked on the server");
        }

        // Only closing ends a collected lock that has `keep_alive`.
        for index in self.running() {
            if self.clients[index].session.lock_count() > 0 {
                self.close(index);
            }
        }
        self.run(LINGER + MS);
        self.check_no_leaks();
    }

    /// Checks that the server has each client's requests and grants, and no others.
    fn check_agreement(&self) {
        for index in self.running() {
            let client = &self.clients[index];
            assert!(
                client.pending_releases.is_empty(),
                "a release did not arrive"
            );

            let mut locks = client.collected.clone();
            locks.extend(client.handles.iter().map(|handle| handle.lock));
            let held = locks
                .iter()
                .filter(|lock| client.session.is_held(**lock, self.now));

            // A lock reported lost may still have an eighth of its lease on the server.
            let at_least = client.acquires.len() + held.count();
            let at_most = client.acquires.len() + locks.len();
            let entries = self.model.entries(index).len();
            assert!(
                (at_least..=at_most).contains(&entries),
                "{entries} server entries, expected {at_least} to {at_most}"
            );
        }
    }

    /// Cancels every acquire and drops every lock.
    fn abandon_calls_and_locks(&mut self) {
        for index in 0..self.clients.len() {
            for acquire in self.clients[index].acquires.clone() {
                self.clients[index].cancel(acquire.call, self.now);
            }
            while !self.clients[index].handles.is_empty() {
                self.end_lock(index, Ending::Drop);
            }
            self.pump(index);
        }
    }

    fn check_no_leaks(&self) {
        for Client { session, calls, .. } in &self.clients {
            assert!(calls.is_empty(), "a call hangs");
            assert_eq!(session.in_flight(), 0);
            assert_eq!(session.lock_count(), 0);
            assert!(session.cx.router.is_empty());
            assert!(session.cx.locks.next_deadline().is_none());
            assert!(session.cx.scheduler.next_deadline().is_none());
            for connection in session.cx.router.pool.iter() {
                assert!(connection.stream.liveness.is_idle());
            }
        }
    }
}

fn random_options(rng: &mut Rng) -> AcquireRequest {
    const MIN_LEASE_MS: u64 = 1_000;
    const MAX_SHORT_LEASE_MS: u64 = 4_000;

    let wait = match rng.below(4) {
        0 => Wait::No,
        1 => Wait::Forever,
        _ => wait_ms(1 + rng.below(MAX_WAIT_MS)),
    };

    let has_short_lease = rng.once_in(2);
    let lease_ms = if has_short_lease {
        MIN_LEASE_MS + rng.below(MAX_SHORT_LEASE_MS - MIN_LEASE_MS)
    } else {
        MAX_LEASE_MS
    };

    AcquireRequest {
        renewal: rng.pick(&[Renewal::Off, Renewal::Default, Renewal::Always]),
        ..plain_options(lease_ms, wait)
    }
}

fn released_token(line: &str) -> Option<Token> {
    match Request::parse(line.as_bytes()) {
        Ok(Request::Release { token, .. }) => Some(token),
        _ => None,
    }
}

/// Runs the simulation for one seed, and returns the number of locks that were acquired.
fn simulate(seed: u64) -> u32 {
    const FAULTY_TIME: Micros = 30 * SECOND;

    let mut sim = Simulation::new(seed);
    sim.run(FAULTY_TIME);
    sim.end();
    sim.grants
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn invariants_hold_under_network_faults() {
    // The invariants say little unless the clients have held locks. This limit is empirical.
    const MIN_GRANTS: u32 = 100;

    let mut grants = 0;
    for seed in fairlock_test_seeds::seeds(1..25) {
        match std::panic::catch_unwind(|| simulate(seed)) {
            Ok(count) => grants += count,
            Err(_) => panic!("seed {seed}; repeat it with FAIRLOCK_SEED={seed}"),
        }
    }
    assert!(grants > MIN_GRANTS, "only {grants} grants");
}
