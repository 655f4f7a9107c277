//! Several sessions against a model server over a faulty, seeded network.
//!
//! Connections break and stall, requests arrive late, and the server restarts. The test checks
//! that clients hold only locks that the server granted, retries are deduplicated, waits end on
//! time, and nothing leaks.

use super::model::{Model, SocketId};
use super::*;
use std::collections::{BTreeSet, VecDeque};

const CLIENTS: usize = 3;
const KEYS: [&str; 2] = ["k", "l"];

struct Rng(u64);

impl Rng {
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
    up: VecDeque<(Timestamp, String)>,
    down: VecDeque<(Timestamp, String)>,
    stalled_until: Timestamp,
    /// The client has server_closed its end. Lines in transit may still reach the server.
    client_closed: bool,
    /// The server has server_closed its end.
    server_closed: bool,
}

struct Simulation {
    now: Timestamp,
    rng: Rng,
    model: Model,
    sessions: Vec<Session>,
    calls: Vec<BTreeSet<CallId>>,
    acquires: Vec<Vec<CallId>>,
    /// The deadline of each acquire with a limited wait.
    deadlines: BTreeMap<(usize, CallId), Timestamp>,
    locks: Vec<Vec<(LockId, Token, &'static str)>>,
    connecting: Vec<(Timestamp, usize, PoolConnectionId)>,
    paths: Vec<Path>,
    last_socket: SocketId,
    lost: Vec<(usize, LockId)>,
    down_until: Timestamp,
    faults: bool,
    granted: u32,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let now = Timestamp(50 * SECOND);
        let session = |nth: usize| {
            let config = SessionConfig {
                id: ClientId([nth as u8; 16]),
                connect_timeout: Duration::from_secs(1),
                retry_for: Duration::from_secs(nth as u64),
                seed: seed + nth as u64,
                ..default_config(&["a:1"])
            };
            Session::new(config, now)
        };
        Simulation {
            now,
            rng: Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1),
            model: Model::default(),
            sessions: (0..CLIENTS).map(session).collect(),
            calls: (0..CLIENTS).map(|_| BTreeSet::new()).collect(),
            acquires: vec![Vec::new(); CLIENTS],
            deadlines: BTreeMap::new(),
            locks: vec![Vec::new(); CLIENTS],
            connecting: Vec::new(),
            paths: Vec::new(),
            last_socket: 0,
            lost: Vec::new(),
            down_until: Timestamp::ZERO,
            faults: true,
            granted: 0,
        }
    }

    fn step(&mut self) {
        self.now += MS;
        if self.faults {
            self.inject_faults();
        }
        self.connect();
        self.deliver();
        self.model.advance(self.now);
        self.route_replies();
        for client in 0..CLIENTS {
            self.sessions[client].handle_timeout(self.now);
            self.pump(client);
        }
        self.check();
    }

    /// Injects random faults and calls.
    fn inject_faults(&mut self) {
        if self.rng.once_in(5000) {
            self.restart();
        }
        for index in 0..self.paths.len() {
            if self.rng.once_in(400) {
                self.break_path(index);
            } else if self.rng.once_in(600) {
                self.paths[index].stalled_until = self.now + self.rng.below(3000) * MS;
            }
        }
        for client in 0..CLIENTS {
            if self.rng.once_in(20) && self.acquires[client].len() < 4 {
                self.acquire(client);
            }
            if self.rng.once_in(60) && !self.acquires[client].is_empty() {
                let position = self.rng.below(self.acquires[client].len() as u64) as usize;
                let call = self.acquires[client][position];
                self.sessions[client].cancel(call, self.now);
            }
            if self.rng.once_in(15) && !self.locks[client].is_empty() {
                let (lock, ..) = self.locks[client].remove(0);
                if self.rng.once_in(2) {
                    let command = Command::ReleaseLock { lock };
                    let call = self.sessions[client].submit(command, self.now);
                    self.calls[client].insert(call);
                }
                self.sessions[client].drop_lock(lock, self.now);
            }
            self.pump(client);
        }
    }

    /// Restarts the server after a crash or a graceful shutdown.
    fn restart(&mut self) {
        self.down_until = self.now + self.rng.below(2000) * MS;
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

    fn acquire(&mut self, client: usize) {
        let key = KEYS[self.rng.below(2) as usize];
        let wait = match self.rng.below(4) {
            0 => Wait::No,
            1 => Wait::Forever,
            _ => wait_ms(1 + self.rng.below(2000)),
        };
        let command = Command::Acquire {
            key: Key::encode(key.as_bytes()).expect("a key"),
            options: AcquireRequest {
                mode: Default::default(),
                value: None,
                lease: Millis(match self.rng.below(2) {
                    0 => 1000 + self.rng.below(3000),
                    _ => 8_000,
                }),
                wait,
                renewal: self.rng.once_in(2).into(),
                min_hold: None,
                release_after_disconnect: None,
                max_hold: None,
                log: false,
            },
        };
        let call = self.sessions[client].submit(command, self.now);
        self.calls[client].insert(call);
        self.acquires[client].push(call);
        if let Wait::For(time) = wait {
            // Allow for the reply grace period and one clock tick.
            let end = self.now + time.0 * MS + SECOND + MS;
            self.deadlines.insert((client, call), end);
        }
    }

    fn break_path(&mut self, index: usize) {
        let kind = self.rng.below(3);
        let path = &mut self.paths[index];
        if path.client_closed || path.server_closed {
            return;
        }
        let (client, id) = (path.client, path.id);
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

    fn pump(&mut self, client: usize) {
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
                ClientEvent::Log(_) | ClientEvent::Finished => {}
            }
        }
        for path in self
            .paths
            .iter_mut()
            .filter(|path| path.client == client && !path.client_closed)
        {
            let lines = take_lines(&mut self.sessions[client], path.id);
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
            let key = KEYS.into_iter().find(|key| key.as_bytes() == held.bytes());
            let key = key.expect("a known key");
            self.locks[client].push((lock, token, key));
        }
    }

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

    fn deliver(&mut self) {
        let now = self.now;
        for index in 0..self.paths.len() {
            loop {
                let path = &mut self.paths[index];
                if path.stalled_until > now {
                    break;
                }
                if !path.server_closed && path.up.front().is_some_and(|(at, _)| *at <= now) {
                    let (_, text) = path.up.pop_front().expect("a line");
                    if text.starts_with('H') {
                        let hello = "H 1 role=active node=a:1 active=a:1 peers=a:1 server=0\n";
                        path.down.push_back((now + MS, hello.to_owned()));
                    } else {
                        self.model.handle(path.socket, &text, now);
                        self.route_replies();
                    }
                } else if !path.client_closed && path.down.front().is_some_and(|(at, _)| *at <= now)
                {
                    let (_, text) = path.down.pop_front().expect("a line");
                    let (client, id) = (path.client, path.id);
                    self.sessions[client].handle_bytes(id, text.as_bytes(), now);
                    self.pump(client);
                } else {
                    break;
                }
            }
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
                let (client, id) = (path.client, path.id);
                self.sessions[client].handle_disconnected(id, io_error("ended"), now);
                self.pump(client);
            }
        }
        self.paths
            .retain(|path| !(path.client_closed && path.server_closed));
    }

    fn route_replies(&mut self) {
        for (socket, text) in std::mem::take(&mut self.model.replies) {
            let at = self.now + self.rng.below(4) * MS;
            if let Some(path) = self.paths.iter_mut().find(|path| path.socket == socket) {
                let at = path.down.back().map_or(at, |(last, _)| at.max(*last));
                path.down.push_back((at, text));
            }
        }
    }

    fn check(&mut self) {
        for (call, end) in &self.deadlines {
            assert!(self.now <= *end, "wait exceeded: {call:?}");
        }
        for client in 0..CLIENTS {
            for (lock, token, key) in &self.locks[client] {
                let status = self.sessions[client].lock_status(*lock, self.now);
                if status.held {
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
        // Let clients reconnect and the leases of unconfirmed releases expire.
        for _ in 0..9_000 {
            self.step();
        }
        for client in 0..CLIENTS {
            let held = self.locks[client].iter().filter(|(lock, ..)| {
                let status = self.sessions[client].lock_status(*lock, self.now);
                status.held
            });
            // A lock reported lost may still have an eighth of its lease on the server.
            let known = self.acquires[client].len() + held.count();
            let at_most = self.acquires[client].len() + self.locks[client].len();
            let entries = self.model.entries(client).len();
            assert!(
                (known..=at_most).contains(&entries),
                "{entries} server entries, expected {known} to {at_most}"
            );
        }
        for client in 0..CLIENTS {
            for call in self.acquires[client].clone() {
                self.sessions[client].cancel(call, self.now);
            }
            for (lock, ..) in std::mem::take(&mut self.locks[client]) {
                self.sessions[client].drop_lock(lock, self.now);
            }
            self.pump(client);
        }
        for _ in 0..100 {
            self.step();
        }
        for client in 0..CLIENTS {
            assert_eq!(self.model.entries(client), [], "leaked on the server");
        }
        for _ in 0..6_000 {
            self.step();
        }
        for session in &self.sessions {
            assert_eq!(session.in_flight() + session.lock_count(), 0);
            assert!(session.cx.router.is_empty());
            assert!(session.cx.locks.next_deadline().is_none());
            assert!(session.cx.scheduler.next_deadline().is_none());
            for connection in session.cx.router.pool.iter() {
                assert!(connection.stream.liveness.is_idle());
            }
        }
    }
}

#[test]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
fn invariants_hold_under_network_faults() {
    let mut granted = 0;
    for seed in fairlock_test_seeds::seeds(1..25) {
        let ended = std::panic::catch_unwind(|| {
            let mut sim = Simulation::new(seed);
            for _ in 0..30_000 {
                sim.step();
            }
            sim.end();
            sim.granted
        });
        granted +=
            ended.unwrap_or_else(|_| panic!("seed {seed}; repeat it with FAIRLOCK_SEED={seed}"));
    }
    assert!(granted > 100, "only {granted} grants");
}
