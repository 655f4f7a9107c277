//! Grants that wait in a queue whose consumer is blocked.

use super::*;
use crate::client::call::Block;
use crate::{Acquire, Client, LostReason, Server};
use fairlock_test_support::TIMEOUT;
use std::sync::mpsc::{Receiver, channel};

/// A lock with this lease is renewed after 1 s.
const LEASE: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_secs(3600);

struct Outcome(Result<UndeliveredLock, Error>);

impl From<Error> for Outcome {
    fn from(error: Error) -> Self {
        Self(Err(error))
    }
}

struct Fixture {
    queue: Arc<CompletionQueue<Outcome>>,
    wakeups: Receiver<()>,
    client: Client,
    _server: Server,
}

impl Fixture {
    fn new() -> Self {
        let server = Server::builder().listen("127.0.0.1:0");
        let server = server.start_blocking().expect("a server");
        let client = Client::builder().servers(server.address().to_string());
        let client = client.namespace("app:").build().expect("a client");

        let (wake, wakeups) = channel();
        Self {
            queue: CompletionQueue::new(move || _ = wake.send(())),
            wakeups,
            client,
            _server: server,
        }
    }

    /// Makes the grants that arrive before the next drain overdue at once.
    fn hang(&self) {
        self.queue.state().expect("not forked").collect_by = Some(Timestamp::ZERO);
    }

    /// Submits an acquire, and waits until its result is in the queue.
    fn enqueue(&self, acquire: Acquire) {
        let wrap = |result: Result<Lock, Error>| Outcome(result.map(UndeliveredLock::from));
        self.queue.submit(1, acquire.into(), wrap);
        self.wakeups.recv_timeout(TIMEOUT).expect("a result");
    }

    fn collect(&self) -> Result<Lock, Error> {
        let (_, outcome) = self.queue.drain().pop().expect("a completion");
        let grant = outcome.expect("not cancelled").0?;
        let (_, lock) = self.queue.deliver(grant).expect("not forked");
        Ok(lock)
    }

    /// Waits until `key` is free, or was free in between.
    fn await_free(&self, key: &str) {
        let acquire = self.client.acquire(key).wait(TIMEOUT);
        drop(acquire.block().expect("a free key"));
    }

    /// Waits until the server has expired a [`LEASE`] that starts now.
    fn outlast_lease(&self) {
        let timer = self.client.acquire("timer").lease(LEASE).block();
        timer.expect("a lock").detach();
        self.await_free("timer");
    }

    #[track_caller]
    fn assert_abandoned(&self, key: &str) {
        let error = self.collect().expect_err("no lock");
        assert_eq!(error.lost_reason(), Some(LostReason::Expired));
        assert_eq!(error.key_bytes(), Some(key.as_bytes()));
        assert!(error.to_string().contains("blocked for 30 s"), "{error}");
    }
}

fn renewed(acquire: Acquire) -> Acquire {
    acquire.lease(LEASE).keep_alive()
}

#[test]
fn overdue_grant_is_released_despite_its_min_hold() {
    let fixture = Fixture::new();
    fixture.hang();
    fixture.enqueue(renewed(fixture.client.acquire("k")).min_hold(HOUR));

    fixture.await_free("k");
    fixture.assert_abandoned("k");
}

#[test]
fn overdue_set_is_released_whole() {
    let fixture = Fixture::new();
    fixture.hang();
    fixture.enqueue(renewed(fixture.client.acquire_all(["a", "b"])));

    fixture.await_free("b");
    fixture.await_free("a");
    fixture.assert_abandoned("a");
}

#[test]
fn overdue_attach_is_left_to_expire() {
    let fixture = Fixture::new();
    let token = fixture
        .client
        .acquire("k")
        .block()
        .expect("a lock")
        .detach();
    fixture.hang();
    fixture.enqueue(renewed(fixture.client.attach("k", token).into_acquire()));

    fixture.await_free("k");
    fixture.assert_abandoned("k");
}

#[test]
fn overdue_grant_with_a_fixed_lease_stays_held() {
    let fixture = Fixture::new();
    fixture.hang();
    // The wait lasts for a third of this lease, after which a renewal would be due.
    fixture.enqueue(fixture.client.acquire("k").lease(3 * LEASE));
    fixture.outlast_lease();

    assert!(fixture.collect().is_ok());
}

#[test]
fn overdue_grant_that_has_expired_fails_its_call() {
    let fixture = Fixture::new();
    fixture.hang();
    fixture.enqueue(fixture.client.acquire("k").lease(LEASE));
    fixture.await_free("k");

    let error = fixture.collect().expect_err("no lock");
    assert_eq!(error.lost_reason(), Some(LostReason::Expired));
}

#[test]
fn collected_lock_and_next_grant_are_renewed_after_a_hang() {
    let fixture = Fixture::new();

    // The consumer returns before the first renewal, which is due after 2 s.
    fixture.hang();
    fixture.enqueue(renewed(fixture.client.acquire("collected")).lease(2 * LEASE));
    let collected = fixture.collect().expect("a lock");

    // It is then busy for longer than the lease of the next grant, but not for the whole timeout.
    fixture.enqueue(renewed(fixture.client.acquire("waiting")));
    fixture.outlast_lease();

    assert!(collected.is_held());
    assert!(fixture.collect().expect("a lock").is_held());
}
