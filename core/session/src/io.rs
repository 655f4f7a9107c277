//! The inputs and outputs of a session.

use crate::error::{Error, LostReason};
use crate::log::LogRecord;
use crate::types::{FollowRedirects, Holders, KeyState, Leader, LockPage, Member, Status, Waiters};
use crate::{Address, Namespace};
use fairlock_protocol::{ClientId, Key, MemberChange, Millis, Mode, Token, Value, Wait};
use rustc_hash::FxHasher;
use std::hash::Hasher;
use std::time::Duration;

/// Session settings, already validated. Not `Debug`, because they contain the secret.
#[derive(Clone)]
pub struct SessionConfig {
    /// Identifies this client across connections, so that servers can deduplicate retries.
    pub id: ClientId,
    /// The name shown to operators, unescaped.
    pub name: Vec<u8>,
    /// The shared secret or `user:password`, unescaped.
    pub secret: Option<Vec<u8>>,
    /// The prefix of the keys in commands. The session removes it from the keys in its events.
    pub namespace: Namespace,
    /// The seed addresses. Must not be empty.
    pub servers: Vec<Address>,
    /// The time limit for one connection attempt, including the handshake.
    pub connect_timeout: Duration,
    /// How long a call keeps retrying without reaching an active node.
    pub retry_for: Duration,
    /// Whether the client may connect to addresses other than `servers`.
    pub follow_redirects: FollowRedirects,
    /// Whether the driver could use TLS, which decides the advice about a port that requires it.
    pub supports_tls: bool,
    /// Seeds the reconnect jitter and the times of renewals. All of its bits should be random.
    pub seed: u64,
}

/// The index of a connection in the pool. It stays the same across reconnects.
pub(crate) type PoolSlot = usize;

/// Identifies one connection attempt and the resulting socket. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PoolConnectionId {
    pub(crate) slot: PoolSlot,
    pub(crate) generation: u64,
}

/// Identifies a submitted command. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CallId(pub(crate) OperationId);

/// For a driver in another language, which holds IDs as numbers.
impl From<CallId> for u64 {
    fn from(call: CallId) -> Self {
        call.0.0
    }
}

impl From<u64> for CallId {
    fn from(number: u64) -> Self {
        Self(OperationId(number))
    }
}

/// Identifies an operation, with or without a caller. Ordered by creation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct OperationId(pub(super) u64);

/// Identifies an acquired lock. The first lock of a set stands for the whole set. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LockId(pub(crate) u64);

impl From<LockId> for u64 {
    fn from(lock: LockId) -> Self {
        lock.0
    }
}

impl From<u64> for LockId {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

/// Stands for a key in an index, so that the index neither copies keys nor compares their bytes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &Key) -> KeyHash {
        // Unlike the hasher of a `HashMap`, this one has no random seed, so the session stays
        // deterministic.
        let mut hasher = FxHasher::default();
        hasher.write(key.bytes());
        KeyHash(hasher.finish())
    }
}

/// Whether a lock is renewed automatically (Leases 7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renewal {
    /// The lock ends with its lease.
    Off,
    /// No lease was given. The lock is renewed until its handle is garbage collected.
    Default,
    /// The application has asked for renewal.
    Always,
}

impl From<bool> for Renewal {
    fn from(keep_alive: bool) -> Self {
        if keep_alive { Self::Always } else { Self::Off }
    }
}

/// Validated [`AcquireOptions`](crate::AcquireOptions), in the units of the protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireRequest {
    /// Which other holders the lock is compatible with.
    pub mode: Mode,
    /// The value to publish with the grant.
    pub value: Option<Value>,
    /// The lease to request.
    pub lease: Millis,
    /// How long to wait for the lock, over all attempts.
    pub wait: Wait,
    /// Whether to renew the lease automatically.
    pub renewal: Renewal,
    /// The server keeps the key locked for at least this long after the grant.
    pub min_hold: Option<Millis>,
    /// The server ends the grant once the client has been disconnected for this long.
    pub release_after_disconnect: Option<Millis>,
    /// Stops automatic renewal this long after the grant.
    pub max_hold: Option<Millis>,
    /// Whether to log the result of the call and the end of the hold.
    pub log: bool,
}

/// A call to the session. Each variant names its [`CallOutcome`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Command {
    /// Waits until a connection is established: `Done`.
    Connect,
    /// Acquires a lock: `Acquired`, or `NotAcquired` with [`Wait::No`].
    Acquire { key: Key, options: AcquireRequest },
    /// Like `Acquire`, but with [`Wait::Forever`] it outlasts any outage.
    Campaign { key: Key, options: AcquireRequest },
    /// Like `Acquire`, for a lock set. `keys` must be sorted, distinct and not empty.
    AcquireAll {
        keys: Vec<Key>,
        options: AcquireRequest,
    },
    /// Replaces a grant with a lock of this session, which has a new token: `Acquired`.
    Attach {
        key: Key,
        token: Token,
        options: AcquireRequest,
    },
    /// Releases a lock at the end of a scope: `Done`. Fails only if the lock was lost.
    FinishLock { lock: LockId },
    /// Releases a lock of this session: `Confirmed` or `Stale`.
    ReleaseLock { lock: LockId },
    /// Renews a lock of this session, by default for the lease of its acquire: `Done`.
    RenewLock { lock: LockId, lease: Option<Millis> },
    /// Waits until a lock of this session is no longer held: `Ended`.
    WaitLost { lock: LockId },
    /// Releases any lock by token: `Confirmed`, `Outranked` or `Stale`.
    Release { key: Key, token: Token, force: bool },
    /// Releases the current grants of a key, ignoring minimum holds: `Confirmed` or `Stale`.
    ForceRelease { key: Key },
    /// Evicts the grant that has `token`, or else all current grants of a key: `Evicted`.
    Evict { key: Key, token: Option<Token> },
    /// Renews any lock by token: `Confirmed` or `Stale`.
    Renew {
        key: Key,
        token: Token,
        lease: Millis,
    },
    /// Looks up the holder of a key: `Key`.
    Inspect { key: Key },
    /// Lists the first `limit` waiters for a key: `Waiters`.
    Waiters { key: Key, limit: u32 },
    /// Lists the first `limit` holders of a key whose tokens exceed `after`: `Holders`.
    Holders {
        key: Key,
        after: Option<Token>,
        limit: u32,
    },
    /// Looks up the leader of an election: `Leader`.
    Leader { key: Key },
    /// Waits until the leader's token differs from `known`, however long an outage lasts: `Leader`.
    Observe { key: Key, known: Option<Token> },
    /// Lists one page of held locks: `Locks`.
    Locks {
        prefix: Option<Key>,
        after: Option<Key>,
        limit: u32,
    },
    /// Fetches a server's status: `Status`.
    Status,
    /// Lists the members after an optional change: `Members`.
    Members(Option<MemberChange<String>>),
    /// Fails the calls that name no lock, and tells campaigns to resign: `Done`. The session ends
    /// with its last lock.
    Close,
    /// Forgets all locks without releasing them, because their holders are gone, and closes:
    /// `Done`.
    Exit,
}

impl Command {
    /// Returns the key that the command names, if any.
    pub fn key(&self) -> Option<&Key> {
        match self {
            Command::Acquire { key, .. }
            | Command::Campaign { key, .. }
            | Command::Attach { key, .. }
            | Command::Release { key, .. }
            | Command::ForceRelease { key }
            | Command::Evict { key, .. }
            | Command::Renew { key, .. }
            | Command::Inspect { key }
            | Command::Holders { key, .. }
            | Command::Leader { key }
            | Command::Observe { key, .. }
            | Command::Waiters { key, .. } => Some(key),
            Command::AcquireAll { keys, .. } => keys.first(),
            _ => None,
        }
    }

    /// Returns whether the command can complete with [`CallOutcome::Acquired`].
    pub fn acquires(&self) -> bool {
        matches!(
            self,
            Command::Acquire { .. }
                | Command::AcquireAll { .. }
                | Command::Campaign { .. }
                | Command::Attach { .. }
        )
    }

    /// Returns the lock of this session that the command applies to, if any.
    pub fn lock(&self) -> Option<LockId> {
        match *self {
            Command::ReleaseLock { lock }
            | Command::FinishLock { lock }
            | Command::RenewLock { lock, .. }
            | Command::WaitLost { lock } => Some(lock),
            _ => None,
        }
    }

    /// Returns the lock of a command that is executed once for each member of a set. Unlike
    /// [`Self::lock`], this excludes `WaitLost`, because the members of a set are lost together.
    pub(crate) fn per_member_lock_mut(&mut self) -> Option<&mut LockId> {
        match self {
            Command::ReleaseLock { lock }
            | Command::FinishLock { lock }
            | Command::RenewLock { lock, .. } => Some(lock),
            _ => None,
        }
    }
}

/// The result of a successful [`Command`].
///
/// Every call moves it several times, so the large results are boxed.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum CallOutcome {
    /// The command returns no value.
    Done,
    /// The lock is held. The receiver must eventually dispose of `lock`. For a set, `others` has
    /// the keys after the first.
    Acquired {
        lock: LockId,
        key: Key,
        token: Token,
        others: Vec<(Key, Token)>,
    },
    /// The lock was not available without waiting. The error is for callers that need one.
    NotAcquired(Error),
    /// The lock was released or renewed.
    Confirmed,
    /// The token did not hold the key.
    Stale,
    /// The token was stale, but its outranked grant held the key until this release.
    Outranked,
    /// How long the evicted grants can still hold their key, or `None` if there were none.
    Evicted(Option<Duration>),
    /// The lock is no longer held. If it was lost, the error describes the loss.
    Ended(Option<Error>),
    /// The state of a key.
    Key(Box<KeyState>),
    /// The head of a key's queue.
    Waiters(Waiters),
    /// The holders of a key.
    Holders(Holders),
    /// The leader of an election, if any.
    Leader(Option<Leader>),
    /// A page of held locks.
    Locks(LockPage),
    /// A server's status.
    Status(Box<Status>),
    /// The members of a Raft cluster.
    Members(Vec<Member>),
}

impl CallOutcome {
    pub(crate) fn confirmed_if(held: bool) -> CallOutcome {
        if held {
            CallOutcome::Confirmed
        } else {
            CallOutcome::Stale
        }
    }
}

/// An instruction or notification for the driver.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum ClientEvent {
    /// Connect to `address`, then call `handle_connected` or `handle_disconnected`.
    ///
    /// If the name resolves to several IP addresses, start at index `rotation` modulo their number.
    /// A paused server still accepts connections, so attempts must not all start at the same one.
    Connect {
        connection: PoolConnectionId,
        address: Address,
        rotation: usize,
    },
    /// Close the socket or abort the attempt. With `reset`, discard unsent data (TCP RST).
    /// Emitted once for every `Connect`, even after `handle_disconnected`.
    Close {
        connection: PoolConnectionId,
        reset: bool,
    },
    /// A call has finished. Emitted exactly once per call, even if it was cancelled.
    Completed {
        call: CallId,
        result: Result<CallOutcome, Error>,
    },
    /// A lock was lost. Emitted at most once per lock.
    Lost { lock: LockId, reason: LostReason },
    /// Something happened that the application should log. The record is boxed, because it would
    /// otherwise set the size of every event.
    Log(Box<LogRecord>),
    /// The session has ended and needs no more I/O or timers.
    Finished,
}

impl ClientEvent {
    pub(crate) fn log(record: LogRecord) -> ClientEvent {
        ClientEvent::Log(Box::new(record))
    }
}

/// A snapshot of a lock's state. The default describes an unknown lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LockStatus {
    /// The mode that the acquire requested, or that the reply to the attach named.
    pub mode: Mode,
    /// The length of the lease that the acquire requested.
    pub lease: Duration,
    /// A lower bound on the time until the server ends the grant; zero unless the lock is held.
    pub remaining: Duration,
    /// Whether the lock is neither lost nor released.
    pub held: bool,
    /// Whether the lock was held until a confirmed release. The status never changes after that.
    pub released: bool,
    /// Why the lock was lost, if it was.
    pub lost: Option<LostReason>,
}
