//! Component tests. Scenarios with several nodes are in `tests/simulation`.

mod frames;
mod golden;
mod links;
mod replication;
mod single_node;

use super::frame::{Frame, MAX_DATA_FRAME};
use super::outbox::Outbox;
use super::*;
use crate::cluster::auth::Nonce;
use crate::locks::{AcquireResult, Engine, EngineConfig, Leases, Term};
use crate::time::Now;
use bytes::BytesMut;
use fairlock_protocol::{Key, Token, Wait};

/// Long enough that no lease ends unless a test waits for it.
const LEASE: Millis = Millis(60_000);
/// A small, valid frame.
const FRAME: Frame = Frame::Election(message::ElectionMessage::Probe { round: 1 });
/// The limit on each log's backlog.
const BACKLOG_BYTES: usize = 10_000;
/// The unsent bytes at which an outbox is full.
const OUTBOX_WINDOW: usize = 4 << 20;
// The two nonces of a handshake. They are part of the samples in `tests/golden`.
const DIALER_NONCE: Nonce = [1; 32];
const LISTENER_NONCE: Nonce = [2; 32];

/// A node's clock, engine and log, on which the components under test operate.
struct Host {
    id: u8,
    now: Time,
    engine: Engine,
    log: Log,
}

impl Host {
    /// Returns an inactive, empty host. Its start time is arbitrary, and its seed is its ID.
    fn new(id: u8) -> Self {
        Self {
            id,
            now: Time(1 << 40),
            engine: Engine::new(EngineConfig::default(), id.into()),
            log: Log::new(Position::default(), BACKLOG_BYTES),
        }
    }

    /// Returns a host that is active in `term`, and so has one log entry.
    fn active(id: u8, term: u32) -> Self {
        let mut host = Self::new(id);
        host.promote(term);
        host
    }

    fn cx(&mut self) -> ClusterContext<'_> {
        ClusterContext {
            now: Now {
                time: self.now,
                wall: 0,
            },
            engine: &mut self.engine,
            log: &mut self.log,
        }
    }

    /// Advances the clock, without running any timer.
    fn sleep(&mut self, millis: u64) {
        self.now = self.now.after(Millis(millis));
    }

    /// Starts the term `number`, and appends its first entry.
    fn promote(&mut self, number: u32) {
        let term = Term {
            number,
            node: self.id,
            first_counter: 0,
        };
        let grace = LEASE;
        self.engine
            .promote(self.now, term, Leases::Exact, grace)
            .unwrap();
        self.seal();
    }

    /// Appends the engine's pending records to the log, as one entry.
    fn seal(&mut self) -> LogEntry {
        let position = Position {
            term: self.engine.term(),
            node: self.id,
            index: self.log.last().index + 1,
        };
        let entry = LogEntry {
            position,
            payload: self.engine.take_records().unwrap(),
        };
        self.log.append(self.now, entry.clone());
        entry
    }

    /// Grants a free key to a new connection, and appends the entry.
    fn acquire(&mut self, name: &str) -> Token {
        let connection = self.engine.connect("client:1");
        let result = self.engine.acquire(
            self.now,
            connection,
            key(name).as_ref(),
            LEASE,
            Wait::No,
            None,
        );

        let AcquireResult::Granted(grant) = result else {
            panic!("{result:?}")
        };
        self.seal();
        grant.token
    }

    /// Returns the tokens of all grants, in ascending order.
    fn tokens(&self) -> Vec<Token> {
        let mut tokens: Vec<_> = self
            .engine
            .table()
            .grants(self.now)
            .map(|grant| grant.token)
            .collect();
        tokens.sort();
        tokens
    }
}

fn key(name: &str) -> Key {
    Key::new(name.as_bytes()).unwrap()
}

/// Sends everything in `outbox`, and returns it as frames.
fn drain(outbox: &mut Outbox) -> Vec<Frame> {
    let mut bytes = BytesMut::from(outbox.take().unwrap_or_default());
    outbox.sent(bytes.len());
    std::iter::from_fn(|| Frame::decode(&mut bytes, MAX_DATA_FRAME).unwrap()).collect()
}

fn encode(frame: &Frame) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes
}
