//! Several sessions against a model server over a faulty, seeded network.
//!
//! Connections break and stall, requests arrive late, and the server restarts. The test checks
//! that clients hold only locks that the server granted, retries are deduplicated, waits end on
//! time, and nothing leaks. Locks end in every possible way, and clients close and are replaced,
//! which adds three invariants: only the holder releases a lock, its release arrives, and a closed
//! session without locks finishes.

use super::model::{Model, SocketId};
use super::*;
use fairlock_protocol::Request;
use std::collections::{BTreeSet, VecDeque};

const CLIENTS: usize = 3;
/// How long a closed session can outlive its last handle. A collected lock has the rest of its
/// lease of at most 8 s, which a renewal in flight can start once more.
const LINGER: Micros = 16 * SECOND;
const KEYS: [&str; 2] = ["k", "l"];

/// A xorshift generator.
struct Rng(u64);

impl Rng {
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
}

/// A connection and the lines in transit on it.
struct Path {
    client: usize,
    id: PoolConnectionId,
    socket: SocketId,
    /// The lines to the server, each with its time of arrival.
    up: VecDeque<(Timestamp, String)>,
    /// The lines to the client, each with its time of arrival.
    down: VecDeque<(Timestamp, String)>,
    stalled_until: Timestamp,
    /// The client has closed its end. Lines in transit may still reach the server.
    client_closed: bool,
    /// The server has closed its end.
    server_closed: bool,
}

/// The application that uses a session, as far as closing is concerned.
#[derive(Default)]
struct Lifecycle {
    is_closed: bool,
    is_finished: bool,
    /// When the closed session last had a lock with a handle.
    last_needed: Timestamp,
    /// The grants whose release was asked for, until the server receives it.
    owed: BTreeSet<Token>,
    /// The locks that are still held after their handles were collected.
    collected: Vec<LockId>,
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
        // A collected lock blocks its key for long, so that is rare.
        match rng.below(40) {
            0 => Ending::Collect,
            number => match number % 4 {
                0 => Ending::Discard,
                1 => Ending::Release,
                2 => Ending::Finish,
                _ => Ending::Drop,
            },
        }
    }
}

struct Simulation {
    seed: u64,
    now: Timestamp,
    rng: Rng,
    model: Model,
    /// Like the other vectors of clients' state, this has one entry for each client.
    sessions: Vec<Session>,
    /// The calls that have not completed.
    calls: Vec<BTreeSet<CallId>>,
    /// The acquires among them.
    acquires: Vec<Vec<CallId>>,
    /// The deadline of each acquire with a limited wait.
    deadlines: BTreeMap<(usize, CallId), Timestamp>,
    /// The locks that have a handle, each with its token and key.
    locks: Vec<Vec<(LockId, Token, &'static str)>>,
    /// The dials in progress, each with the time at which it completes and its client.
    connecting: Vec<(Timestamp, usize, PoolConnectionId)>,
    paths: Vec<Path>,
    last_socket: SocketId,
    lost: Vec<(usize, LockId)>,
    /// When the server is up again.
    down_until: Timestamp,
    /// Whether faults and calls are still being injected.
    faults: bool,
    /// The number of locks acquired so far.
    granted: u32,
    /// The server knows each session by its index here, so a replacement is a new client.
    lifecycles: Vec<Lifecycle>,
    /// The grants that an application has received and has not asked to release.
    delivered: BTreeSet<Token>,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut sim = Simulation {
            seed,
            now: Timestamp(50 * SECOND),
            rng: Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1),
            model: Model::default(),
            sessions: Vec::new(),
            calls: Vec::new(),
            acquires: Vec::new(),
            deadlines: BTreeMap::new(),
            locks: Vec::new(),
            connecting: Vec::new(),
            paths: Vec::new(),
            last_socket: 0,
            lost: Vec::new(),
            down_until: Timestamp::ZERO,
            faults: true,
            granted: 0,
            lifecycles: Vec::new(),
            delivered: BTreeSet::new(),
        };

        for _ in 0..CLIENTS {
            sim.add_client();
        }
        sim
    }

    fn add_client(&mut self) {
        let nth = self.sessions.len();
        let config = SessionConfig {
            id: ClientId([nth as u8; 16]),
            connect_timeout: Duration::from_secs(1),
            retry_for: Duration::from_secs((nth % CLIENTS) as u64),
            seed: self.seed + nth as u64,
            ..default_config(&["a:1"])
        };

        self.sessions.push(Session::new(config, self.now));
        self.calls.push(BTreeSet::new());
        self.acquires.push(Vec::new());
        self.locks.push(Vec::new());
        self.lifecycles.push(Lifecycle::default());
    }

    /// Returns the clients whose sessions have not finished.
    fn running(&self) -> Vec<usize> {
        let clients = 0..self.sessions.len();
        Vec::from_iter(clients.filter(|client| !self.lifecycles[*client].is_finished))
    }

    fn submit(&mut self, client: usize, command: Command) -> CallId {
        let call = self.sessions[client].submit(command, self.now);
        self.sessions[client].check_invariants();
        self.calls[client].insert(call);
        call
    }

    /// Closes a client, perhaps again. A new one takes its place.
    fn close(&mut self, client: usize) {
        self.submit(client, Command::Close);
        if !std::mem::replace(&mut self.lifecycles[client].is_closed, true) {
            self.lifecycles[client].last_needed = self.now;
            if self.faults {
                self.add_client();
            }
        }
    }

    /// Gives up the handle of a client's oldest lock.
    fn end_lock(&mut self, client: usize, ending: Ending) {
        let (lock, token, _) = self.locks[client].remove(0);
        if ending != Ending::Collect {
            self.lifecycles[client].owed.insert(token);
            self.delivered.remove(&token);
        }

        match ending {
            Ending::Collect => {
                self.sessions[client].handle_collected(lock, self.now);
                self.lifecycles[client].collected.push(lock);
            }
            Ending::Discard => self.sessions[client].discard_lock(lock, self.now),
            Ending::Release => {
                self.submit(client, Command::ReleaseLock { lock });
                self.sessions[client].drop_lock(lock, self.now);
            }
            Ending::Finish => {
                self.submit(client, Command::FinishLock { lock });
                self.sessions[client].drop_lock(lock, self.now);
            }
            Ending::Drop => self.sessions[client].drop_lock(lock, self.now),
        }
    }

    fn run(&mut self, time: Micros) {
        for _ in 0..time / MS {
            self.step();
        }
    }

    /// Advances the simulation by 1 ms, and checks its invariants.
    fn step(&mut self) {
        self.now += MS;

        if self.faults {
            self.inject_faults();
        }

        self.connect();
        self.deliver();
        self.model.advance(self.now);
        self.route_replies();

        for client in self.running() {
            self.sessions[client].handle_timeout(self.now);
            self.pump(client);
        }
        self.check();
    }

    /// Injects random faults and calls.
    fn inject_faults(&mut self) {
        // Locks are held only briefly, so few outages would otherwise delay a release.
        let is_holding = self.locks.iter().any(|locks| !locks.is_empty());
        let mean_uptime_ms = if is_holding { 200 } else { 8000 };
        if self.now >= self.down_until && self.rng.once_in(mean_uptime_ms) {
            self.restart();
        }

        for index in 0..self.paths.len() {
            if self.rng.once_in(400) {
                self.break_path(index);
            } else if self.rng.once_in(600) {
                self.paths[index].stalled_until = self.now + self.rng.below(3000) * MS;
            }
        }

        for client in self.running() {
            if self.rng.once_in(10_000) {
                self.close(client);
            }
            if self.rng.once_in(20) && self.acquires[client].len() < 4 {
                self.acquire(client);
            }
            if self.rng.once_in(60) && !self.acquires[client].is_empty() {
                let position = self.rng.below(self.acquires[client].len() as u64) as usize;
                let call = self.acquires[client][position];
                self.sessions[client].cancel(call, self.now);
                self.sessions[client].check_invariants();
            }
            if self.rng.once_in(15) && !self.locks[client].is_empty() {
                let ending = Ending::random(&mut self.rng);
                self.end_lock(client, ending);
                self.sessions[client].check_invariants();
            }
            self.pump(client);
        }
    }

    /// Restarts the server after a crash or a graceful shutdown.
    fn restart(&mut self) {
        // Some outages outlast the retransmissions of a release.
        let longest = if self.rng.once_in(4) { 10_000 } else { 2000 };
        self.down_until = self.now + self.rng.below(longest) * MS;
        if self.rng.once_in(2) {
            self.model.refuse_waiters();
            self.route_replies();
        }
        for path in &mut self.paths {
            if !path.server_closed {
                path.server_closed = true;
                path.up.clear();
                self.model.close(path.socket, self.now);
            }
        }
    }

    /// Starts an acquire or a campaign with random options.
    fn acquire(&mut self, client: usize) {
        let key = KEYS[self.rng.below(2) as usize];
        let wait = match self.rng.below(4) {
            0 => Wait::No,
            1 => Wait::Forever,
            _ => wait_ms(1 + self.rng.below(2000)),
        };

        let key = Key::new(key.as_bytes()).expect("a key");
        let options = AcquireRequest {
            mode: Default::default(),
            value: None,
            lease: Millis(match self.rng.below(2) {
                0 => 1000 + self.rng.below(3000),
                _ => 8_000,
            }),
            wait,
            renewal: [Renewal::Off, Renewal::Default, Renewal::Always][self.rng.below(3) as usize],
            min_hold: None,
            release_after_disconnect: None,
            max_hold: None,
            log: false,
        };

        let command = if self.rng.once_in(4) {
            Command::Campaign { key, options }
        } else {
            Command::Acquire { key, options }
        };

        let call = self.submit(client, command);
        self.acquires[client].push(call);
        if let Wait::For(time) = wait {
            // Allow for the reply grace period and one clock tick.
            let end = self.now + time.0 * MS + REPLY_GRACE + MS;
            self.deadlines.insert((client, call), end);
        }
    }

    /// Breaks a connection in one of three ways.
    fn break_path(&mut self, index: usize) {
        let kind = self.rng.below(3);
        let path = &mut self.paths[index];
        if path.client_closed || path.server_closed {
            return;
        }

        let client = path.client;
        let id = path.id;
        match kind {
            // Both ends notice immediately.
            0 => {
                path.up.clear();
                path.server_closed = true;
                path.client_closed = true;
                self.model.close(path.socket, self.now);
            }
            // The client notices first, and its requests arrive late.
            1 => path.client_closed = true,
            // The server notices first, and its replies are lost.
            _ => {
                path.server_closed = true;
                path.client_closed = true;
                path.down.clear();
                self.model.close(path.socket, self.now);
            }
        }

        let error = io_error("reset");
        self.sessions[client].handle_disconnected(id, error, self.now);
        self.pump(client);
    }

    /// Handles a session's events, and puts its requests on their paths.
    fn pump(&mut self, client: usize) {
        self.sessions[client].check_invariants();
        while let Some(event) = self.sessions[client].poll_event() {
            match event {
                ClientEvent::Connect { connection, .. } => {
                    let at = self.now + (1 + self.rng.below(5)) * MS;
                    self.connecting.push((at, client, connection));
                }
                ClientEvent::Close { connection, .. } => {
                    for path in &mut self.paths {
                        if path.client == client && path.id == connection {
                            path.client_closed = true;
                        }
                    }
                }
                ClientEvent::Completed { call, result } => self.complete(client, call, result),
                ClientEvent::Lost { lock, .. } => {
                    assert!(!self.lost.contains(&(client, lock)), "duplicate loss event");
                    self.lost.push((client, lock));
                }
                ClientEvent::Log(_) => {}
                ClientEvent::Finished => {
                    let session = &self.sessions[client];
                    let mut locks = self.locks[client].iter();
                    let is_holding = locks.any(|(lock, ..)| session.is_held(*lock, self.now));
                    assert!(!is_holding, "a session finished with a held lock");
                    self.lifecycles[client].is_finished = true;
                }
            }
        }

        for path in self
            .paths
            .iter_mut()
            .filter(|path| path.client == client && !path.client_closed)
        {
            let lines = take_lines(&mut self.sessions[client], path.id);
            for token in lines.iter().filter_map(|line| released_token(line)) {
                let is_delivered = self.delivered.contains(&token);
                assert!(!is_delivered, "a release that the holder did not ask for");
            }
            if !lines.is_empty() {
                let at = self.now + self.rng.below(4) * MS;
                path.up.extend(lines.into_iter().map(|line| (at, line)));
            }
        }
    }

    fn complete(&mut self, client: usize, call: CallId, result: Result<CallOutcome, Error>) {
        assert!(self.calls[client].remove(&call), "completed twice");
        self.acquires[client].retain(|other| *other != call);
        self.deadlines.remove(&(client, call));

        if let Ok(CallOutcome::Acquired {
            lock,
            key: held,
            token,
            ..
        }) = result
        {
            self.granted += 1;
            self.delivered.insert(token);
            let key = KEYS.into_iter().find(|key| key.as_bytes() == held.bytes());
            let key = key.expect("a known key");
            self.locks[client].push((lock, token, key));
        }
    }

    /// Completes, refuses or drops the dials that are due.
    fn connect(&mut self) {
        let now = self.now;
        let ready: Vec<_> = self
            .connecting
            .extract_if(.., |(at, ..)| *at <= now)
            .collect();

        for (_, client, id) in ready {
            if now < self.down_until && self.rng.once_in(2) {
                // The SYN is dropped.
            } else if now < self.down_until || self.faults && self.rng.once_in(4) {
                let error = io_error("refused");
                self.sessions[client].handle_disconnected(id, error, now);
            } else if self.sessions[client].send_buffer(id).is_some() {
                self.last_socket += 1;
                self.model.clients.insert(self.last_socket, client);
                self.paths.push(Path {
                    client,
                    id,
                    socket: self.last_socket,
                    up: VecDeque::new(),
                    down: VecDeque::new(),
                    stalled_until: Timestamp::ZERO,
                    client_closed: false,
                    server_closed: false,
                });
                self.sessions[client].handle_connected(id, now);
            }

            self.pump(client);
        }
    }

    /// Delivers the lines that are due, and removes the paths that both ends have closed.
    fn deliver(&mut self) {
        for index in 0..self.paths.len() {
            while self.deliver_line(index) {}
            self.propagate_close(index);
        }
        self.paths
            .retain(|path| !(path.client_closed && path.server_closed));
    }

    /// Delivers one line on a path, in either direction. Returns whether one was due.
    fn deliver_line(&mut self, index: usize) -> bool {
        let now = self.now;
        let path = &mut self.paths[index];
        if path.stalled_until > now {
            return false;
        }

        if !path.server_closed && path.up.front().is_some_and(|(at, _)| *at <= now) {
            let (_, text) = path.up.pop_front().expect("a line");
            if text.starts_with('H') {
                let hello = "H 1 role=active node=a:1 active=a:1 peers=a:1 server=0\n";
                path.down.push_back((now + MS, hello.to_owned()));
            } else {
                if let Some(token) = released_token(&text) {
                    self.lifecycles[path.client].owed.remove(&token);
                }
                self.model.handle(path.socket, &text, now);
                self.route_replies();
            }
            return true;
        }

        if !path.client_closed && path.down.front().is_some_and(|(at, _)| *at <= now) {
            let (_, text) = path.down.pop_front().expect("a line");
            let client = path.client;
            self.sessions[client].handle_bytes(path.id, text.as_bytes(), now);
            self.pump(client);
            return true;
        }
        false
    }

    /// Lets one end of a path notice that the other has closed, after the last line in transit.
    fn propagate_close(&mut self, index: usize) {
        let now = self.now;
        let path = &mut self.paths[index];
        if path.client_closed && !path.server_closed && path.up.is_empty() {
            path.server_closed = true;
            self.model.close(path.socket, now);
        } else if path.server_closed
            && !path.client_closed
            && path.down.is_empty()
            && path.stalled_until <= now
        {
            path.client_closed = true;
            let client = path.client;
            self.sessions[client].handle_disconnected(path.id, io_error("ended"), now);
            self.pump(client);
        }
    }

    /// Puts the server's replies on their paths, with random delays that preserve their order.
    fn route_replies(&mut self) {
        for (socket, text) in std::mem::take(&mut self.model.replies) {
            let at = self.now + self.rng.below(4) * MS;
            if let Some(path) = self.paths.iter_mut().find(|path| path.socket == socket) {
                let at = path.down.back().map_or(at, |(last, _)| at.max(*last));
                path.down.push_back((at, text));
            }
        }
    }

    /// Checks the invariants that hold after every step.
    fn check(&mut self) {
        for (call, end) in &self.deadlines {
            assert!(self.now <= *end, "wait exceeded: {call:?}");
        }

        for client in self.running() {
            let lifecycle = &mut self.lifecycles[client];
            if !lifecycle.is_closed || !self.locks[client].is_empty() {
                lifecycle.last_needed = self.now;
            }
            let is_lingering = self.now > lifecycle.last_needed + LINGER;
            assert!(
                !is_lingering,
                "a closed session without locks did not finish"
            );

            for (lock, token, key) in &self.locks[client] {
                // Unlike its status, this includes a campaign that has been notified of the close.
                if self.sessions[client].is_held(*lock, self.now) {
                    let holder = self.model.holder(key.as_bytes());
                    assert_eq!(
                        holder,
                        Some((client, *token)),
                        "client and server disagree on the holder"
                    );
                }
            }

            let mut entries = self.model.entries(client);
            let count = entries.len();
            entries.sort();
            entries.dedup();
            assert_eq!(entries.len(), count, "duplicate request");
        }
    }

    /// Stops the faults, checks that clients and server agree, then checks for leaks.
    fn end(&mut self) {
        self.faults = false;
        self.down_until = Timestamp::ZERO;
        for path in &mut self.paths {
            path.stalled_until = Timestamp::ZERO;
        }

        // Let clients reconnect, and let the leases of unconfirmed releases expire, which are at
        // most 8 s long.
        self.run(9 * SECOND);
        self.check_agreement();

        self.abandon_calls_and_locks();
        self.run(100 * MS);
        for client in self.running() {
            let entries = self.model.entries(client).len();
            let collected = self.lifecycles[client].collected.len();
            assert!(entries <= collected, "leaked on the server");
            // Only closing ends a collected lock that has `keep_alive`.
            if self.sessions[client].lock_count() > 0 {
                self.close(client);
            }
        }

        self.run(LINGER + MS);
        self.check_no_leaks();
    }

    /// Checks that the server has each client's requests and grants, and no others.
    fn check_agreement(&self) {
        for client in self.running() {
            let session = &self.sessions[client];
            let lifecycle = &self.lifecycles[client];
            assert!(lifecycle.owed.is_empty(), "a release did not arrive");

            let handles = self.locks[client].iter().map(|(lock, ..)| lock);
            let locks = handles.chain(&lifecycle.collected);
            let held = locks
                .clone()
                .filter(|lock| session.is_held(**lock, self.now));
            // A lock reported lost may still have an eighth of its lease on the server.
            let known = self.acquires[client].len() + held.count();
            let at_most = self.acquires[client].len() + locks.count();
            let entries = self.model.entries(client).len();
            assert!(
                (known..=at_most).contains(&entries),
                "{entries} server entries, expected {known} to {at_most}"
            );
        }
    }

    /// Cancels every acquire and drops every lock.
    fn abandon_calls_and_locks(&mut self) {
        for client in 0..self.sessions.len() {
            for call in self.acquires[client].clone() {
                self.sessions[client].cancel(call, self.now);
                self.sessions[client].check_invariants();
            }
            while !self.locks[client].is_empty() {
                self.end_lock(client, Ending::Drop);
                self.sessions[client].check_invariants();
            }
            self.pump(client);
        }
    }

    fn check_no_leaks(&self) {
        assert!(self.calls.iter().all(BTreeSet::is_empty), "a call hangs");
        for session in &self.sessions {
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

fn released_token(line: &str) -> Option<Token> {
    match Request::parse(line.as_bytes()) {
        Ok(Request::Release { token, .. }) => Some(token),
        _ => None,
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn invariants_hold_under_network_faults() {
    let mut granted = 0;
    for seed in fairlock_test_seeds::seeds(1..25) {
        let ended = std::panic::catch_unwind(|| {
            let mut sim = Simulation::new(seed);
            sim.run(30 * SECOND);
            sim.end();
            sim.granted
        });
        granted +=
            ended.unwrap_or_else(|_| panic!("seed {seed}; repeat it with FAIRLOCK_SEED={seed}"));
    }
    // The invariants say little unless the clients have held locks.
    assert!(granted > 100, "only {granted} grants");
}
