//! Tests of the session against scripted servers, in virtual time.
//!
//! The tests play the servers, in the text protocol of `docs/protocol.md`. Most need only these
//! lines, in which times are in seconds:
//!
//! | Line                 | Meaning                                                        |
//! |----------------------|----------------------------------------------------------------|
//! | `A key lease wait`   | Acquire. A wait of `0` is unlimited, and `-` does not wait.    |
//! | `A key token`        | The grant. `T key` is the reply if the wait ends without one.  |
//! | `U key`              | The reply to a chained acquire that the server has skipped.    |
//! | `K key token lease`  | Renew. With a lease of `0.001`, this only verifies the lock.   |
//! | `R key token`        | Release. Like a renewal, it is answered with `ok` or `stale`.  |
//! | `C key`              | Cancel an acquire.                                             |
//! | `P`                  | A ping, and its reply.                                         |
//! | `M opcode key node`  | A redirect to the active node.                                 |
//! | `N node`             | A notification that the named node has become active.          |
//! | `E opcode key code`  | An error.                                                      |
//!
//! A reply repeats the tag of its request: `#3` for the third request, and `#3.1` for its first
//! retry.
//!
//! Connections are identified by their slots. The configured addresses have the first slots, in
//! order, and a single address has slots 0 and 1. Discovered nodes follow. Equally good
//! connections take turns, starting with slot 1.

mod acquire;
mod attach;
mod cancel;
mod chains;
mod close;
mod clusters;
mod confirmation;
mod connection;
mod decline;
mod disconnect;
mod discovery;
mod durations;
mod eviction;
mod failover;
mod fence;
mod first_dial;
mod health;
mod keep_alive;
mod lease;
mod logging;
mod long_wait;
mod messages;
mod min_hold;
mod model;
mod order;
mod outage;
mod overdue;
mod pause;
mod query;
mod random;
mod reconnect;
mod redirect;
mod relay;
mod release;
mod renewal_batches;
mod replay;
mod restart;
mod retry;
mod scope;
mod search;
mod sets;
mod silence;
mod slow_server;
mod split_brain;
mod stall;
mod verification;

use self::durations::*;
use super::time::{MILLISECOND as MS, SECOND, from_duration};
use super::*;
use crate::Address;
use crate::error::ErrorKind;
use crate::io::PoolSlot;
use crate::types::{FollowRedirects, KeyState};
use fairlock_protocol::{ClientId, ErrorCode, Key, Millis, Token, Wait};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The harness's `retry_for`, which is the default.
const RETRY_FOR: Micros = 3 * SECOND;
/// The harness's `connect_timeout`.
const CONNECT_TIMEOUT: Micros = 3 * SECOND;
/// The shortest time until the next attempt to connect, given the jitter.
const EARLIEST_RECONNECT: Micros = RECONNECT_INTERVAL * 9 / 10;
/// The longest time until the next attempt to connect, given the jitter.
const LATEST_RECONNECT: Micros = RECONNECT_INTERVAL * 11 / 10;
/// The time from a request until its connection stalls, if nothing is received.
const STALL_AFTER: Micros = BUSY_PING_INTERVAL + STALL_DELAY;
/// How often a scripted server looks for dials and requests while time passes.
const POLL_INTERVAL: Micros = 10 * MS;

/// Drives a session and records its output.
struct Harness {
    session: Session,
    now: Timestamp,
    /// The open connections and the connection attempts.
    sockets: BTreeMap<PoolSlot, Socket>,
    /// The result of each completed call, until the test takes it.
    results: BTreeMap<CallId, Option<Result<CallOutcome, Error>>>,
    lost: Vec<(LockId, LostReason)>,
    /// The time and slot of each connection attempt.
    dials: Vec<(Timestamp, PoolSlot)>,
    logs: Vec<crate::LogRecord>,
    /// The number of connections that the session has reset.
    resets: u32,
    finished: bool,
}

struct Socket {
    id: PoolConnectionId,
    address: String,
    connected: bool,
    /// Requests that the test has not read yet.
    lines: Vec<String>,
}

struct Grant {
    lock: LockId,
    token: Token,
}

/// A [`LockStatus`] in the harness's time unit.
#[derive(PartialEq, Debug)]
struct Snapshot {
    lease: Micros,
    remaining: Micros,
    held: bool,
    lost: Option<LostReason>,
}

impl Harness {
    /// Creates a session that is still dialing `servers`.
    fn new(servers: &[&str]) -> Harness {
        Harness::with(servers, |_| {})
    }

    /// Like `new`, with changes to the configuration.
    fn with(servers: &[&str], configure: impl FnOnce(&mut SessionConfig)) -> Harness {
        let mut config = default_config(servers);
        configure(&mut config);

        // The origin is arbitrary, but far from `Timestamp::ZERO`, to which timestamps default.
        let now = Timestamp(1_000 * SECOND);
        let mut harness = Harness {
            session: Session::new(config, now),
            now,
            sockets: BTreeMap::new(),
            results: BTreeMap::new(),
            lost: Vec::new(),
            dials: Vec::new(),
            logs: Vec::new(),
            resets: 0,
            finished: false,
        };
        harness.pump();
        harness
    }

    /// Creates a session with all connections established.
    fn connected(servers: &[&str]) -> Harness {
        let mut harness = Harness::new(servers);
        harness.accept_all();
        harness
    }

    /// Like `connected`, with `retry_for = 0`.
    fn impatient(servers: &[&str]) -> Harness {
        let mut harness = Harness::with(servers, |config| config.retry_for = Duration::ZERO);
        harness.accept_all();
        harness
    }

    /// Collects the session's events and requests.
    fn pump(&mut self) {
        while let Some(event) = self.session.poll_event() {
            match event {
                ClientEvent::Connect {
                    connection,
                    address,
                    ..
                } => {
                    self.dials.push((self.now, connection.slot));
                    let socket = Socket {
                        id: connection,
                        address: address.to_string(),
                        connected: false,
                        lines: Vec::new(),
                    };
                    let previous = self.sockets.insert(connection.slot, socket);
                    assert!(previous.is_none(), "previous socket was not closed");
                }
                ClientEvent::Close { connection, reset } => {
                    self.resets += u32::from(reset);
                    let closed = self.sockets.remove(&connection.slot);
                    assert_eq!(closed.map(|socket| socket.id), Some(connection));
                }
                ClientEvent::Completed { call, result } => {
                    let previous = self.results.insert(call, Some(result));
                    assert!(previous.is_none(), "completed twice");
                }
                ClientEvent::Lost { lock, reason } => self.lost.push((lock, reason)),
                ClientEvent::Log(record) => self.logs.push(*record),
                ClientEvent::Finished => self.finished = true,
            }
        }

        for socket in self.sockets.values_mut() {
            socket
                .lines
                .extend(take_lines(&mut self.session, socket.id));
        }
    }

    /// Advances time, stopping at each deadline.
    fn advance(&mut self, time: Micros) {
        let until = self.now + time;
        while let Some(deadline) = self.session.poll_timeout()
            && deadline <= until
        {
            self.now = self.now.max(deadline);
            self.session.handle_timeout(self.now);
            self.pump();
        }
        self.now = until;
    }

    /// Advances time while the servers answer pings, and nothing else.
    fn advance_alive(&mut self, time: Micros) {
        let until = self.now + time;
        while self.now < until {
            self.advance((until - self.now).min(POLL_INTERVAL));
            for slot in self.slots() {
                let lines = &mut self.sockets.get_mut(&slot).expect("open").lines;
                let pings: Vec<_> = lines.extract_if(.., |line| line.starts_with('P')).collect();
                for ping in &pings {
                    self.reply(slot, ping);
                }
            }
        }
    }

    /// Advances time while every connection attempt is refused.
    fn advance_refusing(&mut self, time: Micros) {
        let until = self.now + time;
        self.refuse_all();
        while self.now < until {
            self.advance((until - self.now).min(POLL_INTERVAL));
            self.refuse_all();
        }
    }

    /// Advances time until a session without connections dials, and returns the slot of that dial.
    #[track_caller]
    fn advance_until_dial(&mut self) -> PoolSlot {
        let deadline = self.now + LATEST_RECONNECT;
        while self.sockets.is_empty() {
            assert!(self.now < deadline, "the session does not reconnect");
            self.advance(MS);
        }
        self.slots()[0]
    }

    /// Returns the slots that have a connection or a connection attempt.
    fn slots(&self) -> Vec<PoolSlot> {
        self.sockets.keys().copied().collect()
    }

    /// Fails the slot's connection attempt, unless it has already succeeded.
    fn refuse(&mut self, slot: PoolSlot) {
        let socket = &self.sockets[&slot];
        if !socket.connected {
            self.session
                .handle_disconnected(socket.id, io_error("connection refused"), self.now);
            self.pump();
        }
    }

    /// Fails every pending connection attempt.
    fn refuse_all(&mut self) {
        for slot in self.slots() {
            self.refuse(slot);
        }
    }

    /// Breaks the slot's connection.
    fn disconnect(&mut self, slot: PoolSlot) {
        let id = self.sockets[&slot].id;
        self.session
            .handle_disconnected(id, io_error("connection reset"), self.now);
        self.pump();
    }

    /// Opens the socket and returns the client's hello without answering it.
    fn connect(&mut self, slot: PoolSlot) -> String {
        let socket = self.sockets.get_mut(&slot).expect("a connection attempt");
        socket.connected = true;
        self.session.handle_connected(socket.id, self.now);
        self.pump();
        self.line(slot)
    }

    /// Completes the handshake and returns the client's hello.
    fn accept_as(&mut self, slot: PoolSlot, role: &str, active: &str, peers: &str) -> String {
        let hello = self.connect(slot);
        let node = &self.sockets[&slot].address;
        let reply = format!("H 1 role={role} node={node} active={active} peers={peers} server=0");
        self.reply(slot, &reply);
        hello
    }

    /// Completes the handshake as a single node, and returns the client's hello.
    fn accept(&mut self, slot: PoolSlot) -> String {
        let node = self.sockets[&slot].address.clone();
        self.accept_as(slot, "active", &node, &node)
    }

    /// Completes every pending connection attempt with `accept`.
    fn accept_all(&mut self) {
        for slot in self.slots() {
            if !self.sockets[&slot].connected {
                self.accept(slot);
            }
        }
    }

    /// Delivers a line from the server.
    fn reply(&mut self, slot: PoolSlot, line: &str) {
        let id = self.sockets[&slot].id;
        let bytes = format!("{line}\n");
        self.session.handle_bytes(id, bytes.as_bytes(), self.now);
        self.pump();
    }

    /// Takes the unread requests of all connections, and answers them in order. Those with `opcode`
    /// receive the line that `reply` makes of their tag, and are returned. The others are taken for
    /// pings and echoed.
    fn reply_to_each(&mut self, opcode: char, reply: impl Fn(&str) -> String) -> Vec<String> {
        let mut answered = Vec::new();
        for (slot, line) in self.all_lines() {
            if line.starts_with(opcode) {
                self.reply(slot, &reply(tag(&line)));
                answered.push(line);
            } else {
                self.reply(slot, &line);
            }
        }
        answered
    }

    /// Takes the only unread request on a connection.
    #[track_caller]
    fn line(&mut self, slot: PoolSlot) -> String {
        let mut lines = self.lines(slot);
        assert_eq!(lines.len(), 1, "requests on {slot}: {lines:?}");
        lines.remove(0)
    }

    /// Takes the unread requests of a connection.
    fn lines(&mut self, slot: PoolSlot) -> Vec<String> {
        match self.sockets.get_mut(&slot) {
            Some(socket) => std::mem::take(&mut socket.lines),
            None => Vec::new(),
        }
    }

    /// Takes the unread requests of all connections.
    fn all_lines(&mut self) -> Vec<(PoolSlot, String)> {
        let mut all = Vec::new();
        for (slot, socket) in &mut self.sockets {
            all.extend(socket.lines.drain(..).map(|line| (*slot, line)));
        }
        all
    }

    fn submit(&mut self, command: Command) -> CallId {
        let call = self.session.submit(command, self.now);
        self.pump();
        call
    }

    fn cancel(&mut self, call: CallId) {
        self.session.cancel(call, self.now);
        self.pump();
    }

    /// Starts to acquire `key` with a lease of 30 s.
    fn acquire(&mut self, key: &str, wait: Wait) -> CallId {
        self.submit(acquire(key, 30_000, wait))
    }

    /// Takes the result of a call if it has completed.
    fn result(&mut self, call: CallId) -> Option<Result<CallOutcome, Error>> {
        self.results.get_mut(&call)?.take()
    }

    /// Takes the result of a call, which must have acquired a lock.
    #[track_caller]
    fn grant(&mut self, call: CallId) -> Grant {
        match self.result(call) {
            Some(Ok(CallOutcome::Acquired { lock, token, .. })) => Grant { lock, token },
            other => panic!("expected a lock, got {other:?}"),
        }
    }

    /// Takes the result of a call, which must have failed.
    #[track_caller]
    fn error(&mut self, call: CallId) -> ErrorKind {
        match self.result(call) {
            Some(Err(error)) => error.kind().clone(),
            other => panic!("expected an error, got {other:?}"),
        }
    }

    fn count_logs(&self, event: &str) -> usize {
        self.logs.iter().filter(|log| log.event == event).count()
    }

    fn status(&mut self, lock: LockId) -> Snapshot {
        let status = self.session.lock_status(lock, self.now);
        self.pump();
        assert_ne!(status, LockStatus::default(), "unknown lock");
        Snapshot {
            lease: from_duration(status.lease),
            remaining: from_duration(status.remaining),
            held: status.held,
            lost: status.lost,
        }
    }

    /// Acquires a lock and grants it with token 100. With `keep_alive`, the session renews it.
    ///
    /// Discards all unread requests.
    fn hold(&mut self, key: &str, lease_ms: u64, keep_alive: bool) -> Grant {
        let mut command = acquire(key, lease_ms, Wait::Forever);
        if let Command::Acquire { options, .. } = &mut command {
            options.renewal = keep_alive.into();
        }

        let call = self.submit(command);
        let (slot, line) = self.all_lines().pop().expect("an acquire");
        self.reply(slot, &format!("A {key} 100 {}", tag(&line)));
        self.grant(call)
    }
}

fn default_config(servers: &[&str]) -> SessionConfig {
    let parse = |text: &&str| Address::parse(text).expect("an address");
    SessionConfig {
        id: ClientId([7; 16]),
        name: b"me".to_vec(),
        secret: None,
        servers: servers.iter().map(parse).collect(),
        connect_timeout: Duration::from_micros(CONNECT_TIMEOUT),
        retry_for: crate::config::DEFAULT_RETRY_FOR,
        namespace: Namespace::default(),
        supports_tls: true,
        follow_redirects: FollowRedirects::Any,
        seed: 1,
    }
}

fn take_lines(session: &mut Session, connection: PoolConnectionId) -> Vec<String> {
    let bytes = session.send_buffer(connection).expect("open").split();
    let text = std::str::from_utf8(&bytes).expect("UTF-8");
    text.lines().map(str::to_owned).collect()
}

fn io_error(message: &str) -> ConnectionError {
    ConnectionError::io(io::Error::other(message))
}

/// Returns the options of an exclusive lock that the session does not renew.
fn plain_options(lease_ms: u64, wait: Wait) -> AcquireRequest {
    AcquireRequest {
        mode: Default::default(),
        value: None,
        lease: Millis(lease_ms),
        wait,
        renewal: Renewal::Off,
        min_hold: None,
        release_after_disconnect: None,
        max_hold: None,
        log: false,
    }
}

fn acquire(key: &str, lease_ms: u64, wait: Wait) -> Command {
    Command::Acquire {
        key: Key::new(key.as_bytes()).expect("a key"),
        options: plain_options(lease_ms, wait),
    }
}

/// Returns an attach to the grant with the token `number`, with a lease of 30 s.
fn attach(key: &str, number: u64) -> Command {
    Command::Attach {
        key: Key::new(key.as_bytes()).expect("a key"),
        token: token(number),
        options: plain_options(30_000, Wait::No),
    }
}

/// Returns the tag of a request, including the `#`.
fn tag(line: &str) -> &str {
    line.rsplit(' ').next().expect("a field")
}

/// Returns the first two fields of a request, with which its replies start.
fn opcode_and_key(line: &str) -> String {
    Vec::from_iter(line.split(' ').take(2)).join(" ")
}

fn token(number: u64) -> Token {
    Token::new(number).expect("a valid token")
}

fn wait_ms(ms: u64) -> Wait {
    Wait::For(Millis(ms))
}

/// Creates a session that is still dialing, with this `retry_for`.
fn retrying_for(millis: u64) -> Harness {
    let retry_for = Duration::from_millis(millis);
    Harness::with(&["a:1"], |config| config.retry_for = retry_for)
}

/// Runs until a call completes, and returns its error and how long that took.
fn failure(h: &mut Harness, call: CallId) -> (Error, Micros) {
    // This only keeps a broken test from hanging.
    const TIME_LIMIT: Micros = 60 * SECOND;

    let start = h.now;
    loop {
        if let Some(result) = h.result(call) {
            return (result.expect_err("no reply"), h.now - start);
        }
        assert!(h.now < start + TIME_LIMIT, "the call never ends");
        h.advance(MS);
    }
}
