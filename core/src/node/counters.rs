//! What a node counts, in one place; whoever shows metrics reads it from here.
//!
//! Plain numbers that only the node's thread changes: counting costs an addition and no more. A new
//! limit is a [`Limit`]; a reply counts itself when it is given.

use crate::engine::{Histogram, Refusal};
use crate::protocol::{ErrorCode, Opcode, Reply};

/// Event counters since startup.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Counters {
    /// Accepted connections.
    pub accepted: u64,
    /// Pauses after a failed `accept`.
    pub accept_paused: u64,
    /// Lines read.
    pub lines: u64,
    /// Socket reads that returned data.
    pub reads: u64,
    /// Connections closed because a line was too long.
    pub too_long: u64,
    /// Requests redirected to the active node.
    pub moved: u64,
    /// Requests deferred until a node became active.
    pub parked: u64,
    /// Connections closed for a missing or wrong secret.
    pub not_admitted: u64,
    /// Connections closed because their credentials were revoked.
    pub users_gone: u64,
    /// Connections closed because of a TLS error.
    pub not_secured: u64,
    /// Journal write failures and fsync timeouts.
    pub journal_failures: u64,
    /// Time from a release or expiry to sending the next waiter's grant.
    pub hand_over: Histogram,
    /// By operation, the last row for lines without one, and by outcome.
    answers: [[u64; Outcome::ALL.len()]; OPERATIONS.len() + 1],
    by_code: [u64; ErrorCode::ALL.len()],
    by_limit: [u64; Limit::ALL.len()],
}

/// A resource limit. See "Limits" in `docs/operations.md`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    /// Keys that are held (`max_keys`): acquires are refused.
    Keys,
    /// Requests that wait for one key (`max_waiters_per_key`): acquires are refused.
    WaitersOfKey,
    /// Requests that wait in all (`max_waiters`): acquires are refused.
    Waiters,
    /// Requests of one connection that wait (`max_waiting_per_connection`), parked ones included: requests are refused.
    WaitingOfConnection,
    /// Total size of the requests waiting for an active node.
    ParkedBytes,
    /// Open connections (`max_connections`).
    Connections,
    /// Unsent replies for one client (`max_output_buffer`).
    Unread,
    /// Unsent replies for all clients (`max_output_buffer_total`).
    UnreadInAll,
    /// Concurrent TLS handshakes (`max_handshakes`).
    Handshakes,
    /// The time until the hello (`handshake_timeout`): the connection is closed.
    HandshakeTimeout,
    /// Idle time of a client with an ID (`idle_timeout`).
    IdleTimeout,
    /// Pending password hash checks.
    SecretChecks,
}

impl Limit {
    /// Every limit.
    pub const ALL: [Limit; 12] = [
        Limit::Keys,
        Limit::WaitersOfKey,
        Limit::Waiters,
        Limit::WaitingOfConnection,
        Limit::ParkedBytes,
        Limit::Connections,
        Limit::Unread,
        Limit::UnreadInAll,
        Limit::Handshakes,
        Limit::HandshakeTimeout,
        Limit::IdleTimeout,
        Limit::SecretChecks,
    ];

    /// Its name in metrics: the setting, where there is one.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Limit::Keys => "max_keys",
            Limit::WaitersOfKey => "max_waiters_per_key",
            Limit::Waiters => "max_waiters",
            Limit::WaitingOfConnection => "max_waiting_per_connection",
            Limit::ParkedBytes => "pending_bytes",
            Limit::Connections => "max_connections",
            Limit::Unread => "max_output_buffer",
            Limit::UnreadInAll => "max_output_buffer_total",
            Limit::Handshakes => "max_handshakes",
            Limit::HandshakeTimeout => "handshake_timeout",
            Limit::IdleTimeout => "idle_timeout",
            Limit::SecretChecks => "auth_queue",
        }
    }

    /// The limit that an acquire was refused for, where it was one.
    const fn of(refusal: Refusal) -> Option<Limit> {
        match refusal {
            Refusal::Keys => Some(Limit::Keys),
            Refusal::WaitersOfKey => Some(Limit::WaitersOfKey),
            Refusal::Waiters => Some(Limit::Waiters),
            Refusal::WaitingOfConnection => Some(Limit::WaitingOfConnection),
            // Nothing that more of something would change.
            Refusal::Leaving | Refusal::TokensUsedUp | Refusal::Denied => None,
        }
    }
}

/// The result of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request succeeded.
    Ok,
    /// An acquire was not granted in time.
    TimedOut,
    /// The token in a release or renewal does not hold the key.
    Stale,
    /// There was nothing to cancel.
    None,
    /// The request was redirected to the active node.
    Moved,
    /// The request failed. [`Counters::refusals`] has the counts by error code.
    Refused,
}

impl Outcome {
    /// Every outcome.
    pub const ALL: [Outcome; 6] = [
        Outcome::Ok,
        Outcome::TimedOut,
        Outcome::Stale,
        Outcome::None,
        Outcome::Moved,
        Outcome::Refused,
    ];

    /// Its name in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::TimedOut => "timeout",
            Outcome::Stale => "stale",
            Outcome::None => "not_found",
            Outcome::Moved => "redirect",
            Outcome::Refused => "error",
        }
    }
}

/// Operations in the order of their numbers, with their names in metrics.
const OPERATIONS: [(Opcode, &str); 10] = [
    (Opcode::Acquire, "acquire"),
    (Opcode::Release, "release"),
    (Opcode::Renew, "renew"),
    (Opcode::Cancel, "cancel"),
    (Opcode::Inspect, "inspect"),
    (Opcode::Waiters, "waiters"),
    (Opcode::List, "list"),
    (Opcode::Hello, "hello"),
    (Opcode::Ping, "ping"),
    (Opcode::Status, "status"),
];

impl Counters {
    /// How many requests of each operation, by its name, had each outcome, but for combinations that never happened.
    /// A request that waits is counted when it has its answer, and one that is cancelled before has none.
    pub fn answers(&self) -> impl Iterator<Item = (&'static str, Outcome, u64)> + '_ {
        let names = OPERATIONS.iter().map(|(_, name)| *name).chain(["unknown"]);
        names.zip(&self.answers).flat_map(|(name, row)| {
            let counts = Outcome::ALL.into_iter().zip(row);
            counts
                .filter(|(_, count)| **count > 0)
                .map(move |(outcome, count)| (name, outcome, *count))
        })
    }

    /// How many requests were refused with each code.
    pub fn refusals(&self) -> impl Iterator<Item = (ErrorCode, u64)> + '_ {
        ErrorCode::ALL.into_iter().zip(self.by_code.iter().copied())
    }

    /// How often each limit was met.
    pub fn limits(&self) -> impl Iterator<Item = (Limit, u64)> + '_ {
        Limit::ALL.into_iter().zip(self.by_limit)
    }

    /// How often this limit was met.
    #[must_use]
    pub fn limit(&self, limit: Limit) -> u64 {
        self.by_limit[limit as usize]
    }

    /// Somebody would have had more than there may be.
    pub(crate) fn reached(&mut self, limit: Limit) {
        self.by_limit[limit as usize] += 1;
    }

    /// An acquire has been refused.
    pub(crate) fn refused(&mut self, refusal: Refusal) {
        if let Some(limit) = Limit::of(refusal) {
            self.reached(limit);
        }
    }

    /// A reply is given. Inlined, so that where its kind is known this is one addition.
    #[inline(always)]
    pub(crate) fn note(&mut self, reply: &Reply<'_>) {
        let (operation, outcome) = match reply {
            Reply::Granted { .. } => (Opcode::Acquire, Outcome::Ok),
            Reply::TimedOut { .. } => (Opcode::Acquire, Outcome::TimedOut),
            Reply::Released { ok: true, .. } => (Opcode::Release, Outcome::Ok),
            Reply::Released { .. } => (Opcode::Release, Outcome::Stale),
            Reply::Renewed { ok: true, .. } => (Opcode::Renew, Outcome::Ok),
            Reply::Renewed { .. } => (Opcode::Renew, Outcome::Stale),
            Reply::Cancelled { found: true, .. } => (Opcode::Cancel, Outcome::Ok),
            Reply::Cancelled { .. } => (Opcode::Cancel, Outcome::None),
            Reply::Free { .. } | Reply::Held { .. } => (Opcode::Inspect, Outcome::Ok),
            Reply::Hello(_) => (Opcode::Hello, Outcome::Ok),
            Reply::Pong { .. } => (Opcode::Ping, Outcome::Ok),
            Reply::Status(_) => (Opcode::Status, Outcome::Ok),
            Reply::Redirect {
                opcode: operation, ..
            } => {
                self.moved += 1;
                (*operation, Outcome::Moved)
            }
            Reply::Error {
                opcode: operation,
                code,
                ..
            } => return self.note_refusal(*operation, code),
            // Parts of an answer that is counted as a whole, and what nobody has asked for.
            Reply::Waiters { .. }
            | Reply::Listed { .. }
            | Reply::WaiterRow { .. }
            | Reply::LockRow { .. }
            | Reply::ActiveChanged { .. } => return,
        };
        self.answers[operation as usize][outcome as usize] += 1;
    }

    /// An answer of many rows has been made to its end.
    pub(crate) fn listed(&mut self, operation: Opcode) {
        self.answers[operation as usize][Outcome::Ok as usize] += 1;
    }

    #[cold]
    fn note_refusal(&mut self, operation: Option<Opcode>, code: &str) {
        let row = operation.map_or(OPERATIONS.len(), |operation| operation as usize);
        self.answers[row][Outcome::Refused as usize] += 1;
        if let Some(code) = ErrorCode::parse(code) {
            self.by_code[code as usize] += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_stands_where_its_number_says() {
        for (number, (operation, name)) in OPERATIONS.into_iter().enumerate() {
            assert_eq!(operation as usize, number, "{name}");
        }
        for (number, outcome) in Outcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome as usize, number);
        }
        for (number, code) in ErrorCode::ALL.into_iter().enumerate() {
            assert_eq!(code as usize, number);
        }
        for (number, limit) in Limit::ALL.into_iter().enumerate() {
            assert_eq!(limit as usize, number);
        }
    }

    #[test]
    fn a_refusal_counts_by_its_operation_and_by_its_code() {
        let mut counters = Counters::default();
        counters.note(&Reply::error(
            Opcode::Renew,
            b"k",
            ErrorCode::Lease,
            None,
            "no",
        ));
        counters.note(&Reply::Error {
            opcode: None,
            key: b"-",
            code: ErrorCode::Syntax.as_str(),
            tag: None,
            text: "what",
        });
        let answers: Vec<_> = counters.answers().collect();
        let expected = [
            ("renew", Outcome::Refused, 1),
            ("unknown", Outcome::Refused, 1),
        ];
        assert_eq!(answers, expected);
        let refused: Vec<_> = counters
            .refusals()
            .filter(|(_, count)| *count > 0)
            .collect();
        assert_eq!(refused, [(ErrorCode::Syntax, 1), (ErrorCode::Lease, 1)]);
    }
}
