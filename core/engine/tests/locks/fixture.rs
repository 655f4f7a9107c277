//! An active engine with a manual clock, and the imports that all tests need.

pub(crate) use fairlock_engine::locks::AcquireResult::{
    Granted, Queued, Rejected, StaleRetry, WouldBlock,
};
pub(crate) use fairlock_engine::locks::*;
pub(crate) use fairlock_engine::record::*;
pub(crate) use fairlock_engine::time::Time;
pub(crate) use fairlock_protocol::{
    ClientId, GrantState, Key, KeyRef, Millis, Mode, NameRef, Tag, Token, Value, Wait,
};

/// The lease of a request that names none. All durations are in milliseconds.
pub(crate) const LEASE: u64 = 30_000;
/// The default `reconnect_grace`.
pub(crate) const GRACE: u64 = 500;
/// How long waiters keep their positions after a promotion by the fixture.
pub(crate) const FAILOVER_GRACE: u64 = 2000;
/// A connection that is not open, for releases whose sender does not matter.
pub(crate) const CLOSED: ConnectionId = ConnectionId {
    index: 0,
    generation: 0,
};
/// The time left on the lease of a [`foreign`] grant.
pub(crate) const FOREIGN_REMAINING: u64 = 20_000;
/// The work that one step may do when the clock advances. Any value that makes progress would do.
pub(crate) const STEP_BUDGET: usize = 1000;
/// The time at which a test starts. It is a day after the clock's origin, so that merged grants can
/// be older than the test.
const START: Time = Time(0).after(Millis(24 * 60 * 60 * 1000));
/// A token has 32 bits of term, 4 bits of node and 28 bits of counter.
pub(crate) const TERM_SHIFT: u32 = 32;
pub(crate) const NODE_SHIFT: u32 = 28;
pub(crate) const MAX_COUNTER: u32 = (1 << NODE_SHIFT) - 1;
/// The hash seeds differ, as they do between real nodes.
const ACTIVE_SEED: u64 = 1;
pub(crate) const STANDBY_SEED: u64 = 2;

/// An engine and its clock. Most operations check the invariants afterwards.
pub(crate) struct Fixture {
    pub(crate) engine: Engine,
    pub(crate) now: Time,
}

/// Returns an engine that is active in term 1, and a connection for each of the clients 1 to `N`.
pub(crate) fn setup<const N: usize>() -> (Fixture, [ConnectionId; N]) {
    setup_with(|_| {})
}

pub(crate) fn setup_with<const N: usize>(
    configure: impl FnOnce(&mut EngineConfig),
) -> (Fixture, [ConnectionId; N]) {
    let mut config = EngineConfig::default();
    configure(&mut config);
    let mut fixture = Fixture {
        engine: Engine::new(config, ACTIVE_SEED),
        now: START,
    };
    // A restart at this instant would extend the grants that tests merge.
    fixture.promote(Leases::Exact);

    let connections = std::array::from_fn(|index| fixture.connect(index as u8 + 1));
    (fixture, connections)
}

impl Fixture {
    /// Makes the engine active in the next term.
    pub(crate) fn promote(&mut self, leases: Leases) {
        let term = term(self.engine.highest_term() + 1);
        self.engine
            .promote(self.now, term, leases, Millis(FAILOVER_GRACE))
            .unwrap();
        self.engine.check_invariants();
    }

    /// Starts the next term, as a node must after a merge, so that its new tokens are the highest.
    pub(crate) fn advance_term(&mut self) {
        let term = term(self.engine.highest_term() + 1);
        self.engine.advance_term(self.now, term).unwrap();
    }

    /// Returns a new standby that has applied all records so far.
    pub(crate) fn standby(&mut self) -> Fixture {
        let mut standby = Fixture {
            engine: Engine::new(EngineConfig::default(), STANDBY_SEED),
            now: self.now,
        };
        self.replicate_to(&mut standby);
        standby
    }

    /// Takes the pending records and applies them to `standby`, whose clock is set to this one.
    pub(crate) fn replicate_to(&mut self, standby: &mut Fixture) {
        let payload = self.engine.take_records().unwrap_or_default();
        standby.now = self.now;
        standby.engine.apply(self.now, &payload).unwrap();
        standby.engine.check_invariants();
    }

    /// Returns the whole table in a form that can be compared.
    pub(crate) fn contents(&self) -> Vec<Record> {
        self.engine.table().to_records(self.now)
    }

    /// Returns a copy of the table that has passed through a snapshot of a single chunk.
    pub(crate) fn table_from_snapshot(&self) -> LockTable {
        let mut cursor = SnapshotCursor::default();
        let chunk = cursor.next_chunk(self.engine.table(), self.now, usize::MAX);

        let log_index = 1;
        let mut loader = SnapshotLoader::default();
        loader
            .load_chunk(self.now, log_index, &chunk.unwrap())
            .unwrap();
        loader.finish().unwrap()
    }

    /// Opens a connection for a client, whose ID and user are derived from its number.
    pub(crate) fn connect(&mut self, client: u8) -> ConnectionId {
        let connection = self.engine.connect(&format!("host:{client}"));
        let id = ClientId([client; 16]);
        let name = NameRef::parse(b"worker").unwrap();
        assert!(self.engine.hello(connection, Some(id), login(client), name));
        connection
    }

    /// Closes a connection, on which the grants in `unsent` were never delivered.
    pub(crate) fn disconnect(&mut self, connection: ConnectionId, unsent: &[GrantId]) {
        let owner = self
            .engine
            .disconnect(self.now, connection, ClosedBy::Client)
            .unwrap();
        for &grant in unsent {
            self.engine.revoke_undelivered(self.now, &owner, grant);
        }
        self.engine.check_invariants();
    }

    pub(crate) fn acquire(
        &mut self,
        from: ConnectionId,
        name: &str,
        lease: u64,
        wait: Wait,
        tag: Option<Tag>,
    ) -> AcquireResult {
        let result = self.submit(from, name, Millis(lease), wait, tag);
        self.checked(result)
    }

    /// Acquires with any options. It does not check the invariants, so it also suits large tables.
    pub(crate) fn submit(
        &mut self,
        from: ConnectionId,
        name: &str,
        options: impl Into<GrantOptions>,
        wait: Wait,
        tag: Option<Tag>,
    ) -> AcquireResult {
        self.engine
            .acquire(self.now, from, key(name), options, wait, tag)
    }

    /// Attaches to a grant with the default lease, and returns its new token unless it is stale.
    #[track_caller]
    pub(crate) fn attach(&mut self, from: ConnectionId, name: &str, token: Token) -> Option<Token> {
        let lease = Millis(LEASE);
        let result = self
            .engine
            .attach(self.now, from, key(name), token, lease, None);
        result.unwrap()
    }

    /// Acquires with the default lease and an unlimited wait.
    pub(crate) fn request(
        &mut self,
        from: ConnectionId,
        name: &str,
        tag: Option<Tag>,
    ) -> AcquireResult {
        self.acquire(from, name, LEASE, Wait::Forever, tag)
    }

    pub(crate) fn try_acquire(&mut self, from: ConnectionId, name: &str) -> AcquireResult {
        self.acquire(from, name, LEASE, Wait::No, None)
    }

    /// Acquires a key that must be free.
    #[track_caller]
    pub(crate) fn hold(&mut self, from: ConnectionId, name: &str) -> GrantId {
        granted(self.try_acquire(from, name))
    }

    /// Acquires a key for which the request must wait.
    #[track_caller]
    pub(crate) fn queue(&mut self, from: ConnectionId, name: &str, tag: Option<Tag>) {
        assert_eq!(self.request(from, name, tag), Queued);
    }

    /// Requests the keys `k0`, `k1` and so on.
    pub(crate) fn request_many(&mut self, from: ConnectionId, count: usize) {
        for name in (0..count).map(|number| format!("k{number}")) {
            self.submit(from, &name, Millis(LEASE), Wait::Forever, None);
        }
    }

    pub(crate) fn release(&mut self, name: &str, grant: GrantId) -> bool {
        self.release_token(name, grant.token)
    }

    pub(crate) fn release_token(&mut self, name: &str, token: Token) -> bool {
        let released = self.engine.release(self.now, CLOSED, key(name), token);
        self.checked(released)
    }

    /// Releases the holder that [`Self::row`] shows.
    #[track_caller]
    pub(crate) fn release_holder(&mut self, name: &str) {
        let token = self.row(name).token;
        assert!(self.release_token(name, token));
    }

    pub(crate) fn renew(&mut self, name: &str, grant: GrantId, lease: u64) -> bool {
        let renewed = self
            .engine
            .renew(self.now, key(name), grant.token, Millis(lease));
        self.checked(renewed)
    }

    pub(crate) fn cancel(&mut self, from: ConnectionId, name: &str, tag: Option<Tag>) -> bool {
        let found = self.engine.cancel(self.now, from, key(name), tag.unwrap());
        self.checked(found)
    }

    /// Denies the waiters for keys that are not `allowed`, and returns the number examined.
    pub(crate) fn deny(&mut self, from: ConnectionId, allowed: fn(KeyRef<'_>) -> bool) -> usize {
        self.engine.recheck_waiters(from);
        let examined = self
            .engine
            .deny_waiters(self.now, from, allowed, usize::MAX);
        self.checked(examined)
    }

    /// Runs a whole merge of one grant. It also ends every grant that has a tombstone.
    pub(crate) fn merge(&mut self, grant: &Grant) {
        self.engine.merge(self.now, Record::Granted(grant.clone()));
        assert_eq!(self.engine.finish_merge(self.now, 0, usize::MAX), None);
        self.engine.check_invariants();
    }

    /// Advances the clock from one deadline to the next, as a driver would.
    pub(crate) fn advance(&mut self, duration: u64) {
        let end = self.now.after(Millis(duration));
        while let Some(deadline) = self.engine.poll_timeout().filter(|&next| next <= end) {
            self.now = self.now.max(deadline);
            self.handle_timeout(STEP_BUDGET);
        }
        self.now = end;
    }

    /// Runs all work that is due, such as conflict scans, without advancing the clock.
    pub(crate) fn run_due_work(&mut self) {
        self.advance(0);
    }

    /// Advances the clock, but leaves the timers that become due to [`Self::handle_timeout`].
    pub(crate) fn advance_without_timers(&mut self, duration: u64) {
        self.now = self.now.after(Millis(duration));
    }

    /// Runs the timers that are due, and returns whether `budget` left some of their work undone.
    pub(crate) fn handle_timeout(&mut self, budget: usize) -> bool {
        let more = self.engine.handle_timeout(self.now, budget);
        self.checked(more)
    }

    #[track_caller]
    pub(crate) fn row(&self, name: &str) -> LockRow<'_> {
        self.engine.table().inspect(self.now, key(name)).unwrap()
    }

    /// Takes the outcomes of the waits that have ended.
    pub(crate) fn completions(&mut self) -> Vec<(ConnectionId, WaitOutcome)> {
        std::iter::from_fn(|| self.engine.poll_completion())
            .map(|done| (done.connection, done.outcome))
            .collect()
    }

    /// Takes the reports of the grants that have ended.
    pub(crate) fn ended(&mut self) -> Vec<(Token, EndCause)> {
        std::iter::from_fn(|| self.engine.poll_ended_grant())
            .map(|ended| (ended.token, ended.cause))
            .collect()
    }

    /// Asserts that the only completion is a grant to `expected`.
    #[track_caller]
    pub(crate) fn expect_grant(&mut self, expected: ConnectionId) -> GrantId {
        match self.completions()[..] {
            [(to, WaitOutcome::Granted(grant))] if to == expected => grant,
            ref other => panic!("expected a grant to {expected:?}, got {other:?}"),
        }
    }

    /// Asserts that `expected` receives a grant after exactly `delay`.
    #[track_caller]
    pub(crate) fn expect_grant_after(&mut self, delay: u64, expected: ConnectionId) {
        // A timer that is not due must not fire even if the engine is polled.
        self.advance(delay - 1);
        self.handle_timeout(STEP_BUDGET);
        assert_eq!(self.completions(), []);

        self.advance(1);
        self.expect_grant(expected);
    }

    /// Asserts that no completion, key, deduplication entry or timer is left.
    #[track_caller]
    pub(crate) fn assert_empty(&mut self) {
        assert_eq!(self.completions(), []);
        let stats = self.engine.stats();
        assert_eq!((stats.keys, stats.dedup_entries), (0, 0));
        assert_eq!(self.engine.poll_timeout(), None);
    }

    /// Checks the invariants after an operation, and passes its result on.
    fn checked<T>(&self, result: T) -> T {
        self.engine.check_invariants();
        result
    }
}

pub(crate) fn key(name: &str) -> KeyRef<'_> {
    KeyRef::parse(name.as_bytes()).unwrap()
}

/// Returns the tag of an attempt of request `number`. Retries have the same number.
pub(crate) fn tag(number: u64, attempt: u32) -> Option<Tag> {
    Some(Tag { number, attempt })
}

pub(crate) fn wait(millis: u64) -> Wait {
    Wait::For(Millis(millis))
}

pub(crate) fn user(client: u8) -> Option<UserId> {
    u64::from(client).try_into().ok().map(UserId)
}

fn login(client: u8) -> Option<(UserId, &'static str)> {
    user(client).map(|id| (id, "user"))
}

pub(crate) fn term(number: u32) -> Term {
    Term {
        number,
        node: 0,
        first_counter: 0,
    }
}

/// Returns a grant that node 1 issued in term 1 for request 1 of `client`. Its token is higher than
/// the fixture's own in that term, because the fixture is node 0. `counter` only orders such grants
/// among themselves.
pub(crate) fn foreign(client: u8, name: &str, counter: u64) -> Grant {
    let id = Some(ClientId([client; 16]));
    Grant {
        key: key(name).to_key(),
        token: Token::new(1 << TERM_SHIFT | 1 << NODE_SHIFT | counter).unwrap(),
        owner: Owner::new(id, login(client), NameRef::NONE, "far:1").into(),
        tag: tag(1, 0),
        lease: Millis(LEASE),
        remaining: Millis(FOREIGN_REMAINING),
        age: Millis(LEASE - FOREIGN_REMAINING),
        min_hold: Millis(0),
        retained: None,
        outranked: false,
        mode: Mode::Exclusive,
        value: None,
        campaign: false,
    }
}

#[track_caller]
pub(crate) fn granted(result: AcquireResult) -> GrantId {
    let Granted(grant) = result else {
        panic!("expected a grant, got {result:?}")
    };
    grant
}
