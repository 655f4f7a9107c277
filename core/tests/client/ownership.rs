//! The owners of a grant: scopes, handles that are detached, attached or collected, and dropped
//! futures. The tests check which of them renews the grant, releases it, and reports its loss.

use crate::support::{client, server};
use fairlock::__internal::queue::ClientGroup;
use fairlock::__internal::{Block, ErrorExt};
use fairlock::{Client, Error, ErrorKind, KeyState, LostReason, blocking};
use fairlock_test_support::{RawClient, TIMEOUT, eventually, until};
use std::sync::mpsc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const TAKEN: ErrorKind = ErrorKind::LockLost {
    reason: LostReason::Taken,
};

#[test]
fn scope_reports_loss_unless_body_fails() {
    let server = server();
    let client = client(&server);
    let run = |result: Result<(), Error>| {
        pollster::block_on(client.acquire("k").run(async |_| {
            assert!(client.force_release("k").await?);
            result
        }))
    };

    // The body has succeeded, so the scope reports the loss.
    let error = run(Ok(())).unwrap_err();
    assert_eq!(error.kind(), &TAKEN);
    assert_eq!(error.key_bytes(), Some(&b"k"[..]));

    // The body's own error takes precedence.
    let failure = Error::new(ErrorKind::StaleToken, "body");
    assert_eq!(run(Err(failure.clone())), Err(failure));
    assert_eq!(client.force_release("k").block(), Ok(false));
}

#[test]
fn scope_renews_only_without_lease() {
    let server = server();
    let client = blocking::Client::from(client(&server));

    // `max_hold` is valid only with renewal, so its acceptance shows that this scope renews.
    let result = client.with_lock(
        "k",
        |acquire| acquire.max_hold(TIMEOUT),
        |lock| lock.check(),
    );
    assert_eq!(result, Ok(()));

    // An explicit lease turns renewal off.
    let result = client.with_lock(
        "k",
        |acquire| acquire.lease(TIMEOUT).max_hold(TIMEOUT),
        |lock| lock.check(),
    );
    assert_eq!(result.unwrap_err().kind(), &ErrorKind::InvalidArgument);
    assert_eq!(client.locked("k"), Ok(false));
}

#[test]
fn detached_lock_stays_held() {
    let server = server();
    let owner = client(&server);
    let token = owner.acquire("k").block().unwrap().detach();
    drop(owner);

    let other = client(&server);
    // Nothing signals that no release was sent, so allow time for a wrong release to arrive.
    std::thread::sleep(Duration::from_millis(50));
    let KeyState::Held(held) = other.inspect("k").block().unwrap() else {
        panic!("it was released");
    };
    assert_eq!(held.token, token);

    // The token suffices to renew the lock.
    assert_eq!(
        other.renew("k", token, Duration::from_secs(60)).block(),
        Ok(true)
    );

    // After a release, the token is stale.
    assert_eq!(other.release("k", token).block(), Ok(true));
    assert_eq!(other.release("k", token).block(), Ok(false));
    assert_eq!(
        other.renew("k", token, Duration::from_secs(60)).block(),
        Ok(false)
    );
}

#[test]
fn attaches_detached_lock() {
    let server = server();
    let first = client(&server);
    let second = client(&server);

    // A detached handle no longer holds the lock, and neither `finish` nor `close` releases it.
    let original = first.acquire("k").block().unwrap();
    let token = original.detach();
    let error = original.check().unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
    assert_eq!(original.finish().block(), Ok(()));
    first.close().block().unwrap();

    // Attaching replaces the token, so it succeeds only once.
    let lock = second.attach("k", token).block().unwrap();
    assert!(lock.token() > token);
    assert_eq!(
        second.attach("k", token).block().unwrap_err().kind(),
        &TAKEN
    );
    assert_eq!(lock.release().block(), Ok(true));
}

#[tokio::test]
async fn attached_scope_sets_the_lease_and_releases() -> Result<(), Error> {
    let server = server();
    let owner = Client::connect(server.address().to_string()).await?;
    let token = owner.acquire("k").await?.detach();

    let other = Client::connect(server.address().to_string()).await?;
    let lease = Duration::from_secs(3600);
    let attach = other.attach("k", token).lease(lease);
    let scope = attach.run(async |lock| Ok::<_, Error>(lock.remaining()));
    let remaining = scope.await?;

    // Half an hour is far more than the owner's default lease of 30 s.
    assert!(remaining > lease / 2);
    assert!(!other.locked("k").await?);
    Ok(())
}

#[test]
fn dropped_attach_leaves_grant() {
    let server = server();
    let client = client(&server);
    let token = client.acquire("k").block().unwrap().detach();

    let mut attach = Box::pin(client.attach("k", token).into_future());
    let mut context = Context::from_waker(Waker::noop());
    // A fast reply can complete the future during its first poll.
    if let Poll::Ready(lock) = attach.as_mut().poll(&mut context) {
        lock.unwrap().detach();
    }

    // Calls for one key complete in order, so the lock has reached the future.
    assert_eq!(client.locked("k").block(), Ok(true));
    drop(attach);
    assert_eq!(client.locked("k").block(), Ok(true));
}

#[test]
fn dropped_acquire_ends_min_hold() {
    let server = server();
    let client = client(&server);

    let mut acquire = client.acquire("k").min_hold(TIMEOUT).into_future();
    acquire.start();
    // Calls for one key complete in order, so the lock has reached the future.
    assert_eq!(client.locked("k").block(), Ok(true));
    drop(acquire);
    assert_eq!(client.locked("k").block(), Ok(false));

    // The same holds for `try_acquire`.
    let mut acquire = client.try_acquire("k").min_hold(TIMEOUT).into_future();
    acquire.start();
    assert_eq!(client.locked("k").block(), Ok(true));
    drop(acquire);
    assert_eq!(client.locked("k").block(), Ok(false));
}

#[test]
fn scope_does_not_start_with_lost_lock() {
    let server = server();
    let client = client(&server);
    let blocker = client.acquire("k").block().unwrap();

    // The lease is short enough to wait for, and an explicit lease is not renewed.
    let (lost, was_lost) = mpsc::channel();
    let acquire = client.acquire("k").lease(Duration::from_millis(300));
    let acquire = acquire.on_lost(move |_| lost.send(()).unwrap());

    // The blocker keeps the first poll from completing the acquire.
    let mut scope = Box::pin(
        acquire.run(async |_| -> Result<(), Error> { panic!("the body ran without the lock") }),
    );
    let mut context = Context::from_waker(Waker::noop());
    assert!(scope.as_mut().poll(&mut context).is_pending());

    // The lock is granted and expires before the scope is polled again.
    drop(blocker);
    was_lost.recv_timeout(TIMEOUT).unwrap();
    let error = pollster::block_on(scope).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::LockLost { .. }));
}

#[test]
fn collected_lock_lasts_until_exit() {
    let server = server();
    let group = ClientGroup::default();
    let builder = Client::builder().servers(server.address().to_string());
    let holder = builder.group(&group).build().unwrap();
    let (lost, was_lost) = mpsc::channel();

    // The garbage collector takes both locks and their client. The leases outlast all waits of
    // this test, so expiry cannot explain a release.
    for key in ["taken", "k"] {
        let acquire = holder.acquire(key).lease(10 * TIMEOUT).keep_alive();
        let acquire = acquire.release_after_disconnect(Duration::from_millis(100));
        let lock = acquire.block().unwrap();
        let lost = lost.clone();
        lock.on_lost(move |reason| lost.send(reason).unwrap());
        assert!(lock.handle_collected().is_some());
    }
    drop(holder);

    // A collected lock stays held, and still reports its loss.
    let client = client(&server);
    assert_eq!(client.force_release("taken").block(), Ok(true));
    assert_eq!(was_lost.recv_timeout(TIMEOUT), Ok(LostReason::Taken));
    assert_eq!(client.locked("k").block(), Ok(true));

    // The exit closes the connections.
    group.exit();
    eventually("the release after the disconnect", || {
        client.locked("k").block() == Ok(false)
    });
}

#[test]
fn body_that_never_starts_keeps_no_min_hold() {
    let server = server();
    let client = client(&server);
    let mut other = RawClient::connect(server.address());

    // Another client holds the key, so that the first poll cannot complete the acquire.
    let token = other.acquire("A k 600 0");

    // The lease is short enough to wait for. The minimum hold outlasts all waits of this test.
    let run = client
        .acquire("k")
        .lease(Duration::from_secs(1))
        .min_hold(30 * TIMEOUT)
        .run(async |_| Ok::<_, Error>(()));

    // The task sends its request, and is not polled again until the lease has expired.
    let mut run = std::pin::pin!(run);
    let mut context = Context::from_waker(Waker::noop());
    assert!(run.as_mut().poll(&mut context).is_pending());
    other.request(&format!("R k {token}"));
    until(&mut other, "I k", |reply| reply.contains("state=expired"));

    let error = pollster::block_on(run).unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::LockLost { .. }),
        "{error}"
    );

    // This request waits without a limit. A remaining minimum hold would outlast its read timeout.
    other.acquire("A k 30 0");
}
