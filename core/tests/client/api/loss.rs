//! How the end of a lock is reported: `on_lost` and `wait_lost`.

use super::{assert_finishes, is_free};
use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind, LockEnd, LostReason};
use fairlock_test_support::{TIMEOUT, eventually};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

#[test]
fn reports_each_loss_once() {
    // Short enough to wait for, and long enough that a loaded machine renews it in time.
    const LEASE: Duration = Duration::from_secs(3);

    let server = server();
    let client = client(&server);
    let operator = Client::new(server.address().to_string()).unwrap();

    let losses = Arc::new(Mutex::new(Vec::new()));
    let record_loss = |key: &'static str| {
        let losses = losses.clone();
        move |reason: LostReason| losses.lock().unwrap().push((key, reason))
    };
    let acquire = |key: &'static str| client.acquire(key).lease(LEASE).on_lost(record_loss(key));

    // Each key is named after the way in which its lock ends.
    let expired = acquire("expired").block().unwrap();
    let taken = acquire("taken").keep_alive().block().unwrap();
    let released = acquire("released").keep_alive().block().unwrap();
    let campaign = client.election("closed").campaign("v");
    let closed = campaign.on_lost(record_loss("closed")).block().unwrap();

    // A thread waits for the expiry, and then finds the lock unusable.
    let waiting = std::thread::spawn(move || {
        let end = expired.wait_lost().block().unwrap();
        assert!(!expired.is_held());
        assert!(expired.remaining().is_zero());
        assert_eq!(expired.release().block(), Ok(false));

        let error = expired.renew().block().unwrap_err();
        let reason = LostReason::Expired;
        assert_eq!(error.kind(), &ErrorKind::LockLost { reason });
        end
    });

    // A release by another client is a loss, but the holder's own release is not.
    assert_eq!(operator.release("taken", taken.token()).block(), Ok(true));
    assert_eq!(released.release().block(), Ok(true));
    assert_eq!(waiting.join().unwrap(), LockEnd::Lost(LostReason::Expired));
    eventually("the forced release", || taken.lost_reason().is_some());
    assert_eq!(taken.release().block(), Ok(false));

    // Closing the client loses the campaign, but leaves the key held until it is released.
    client.close().block().unwrap();
    assert_eq!(closed.lost_reason(), Some(LostReason::Closed));
    assert!(!is_free(&operator, "closed"));
    assert_eq!(closed.release().block(), Ok(false));
    assert!(is_free(&operator, "closed"));

    // A callback that is added after the loss runs too.
    let (late, late_rx) = mpsc::channel();
    closed.on_lost(move |reason| late.send(reason).unwrap());
    assert_eq!(late_rx.recv_timeout(TIMEOUT), Ok(LostReason::Closed));

    // Loss callbacks run in order on one thread, so all earlier ones have finished.
    let mut losses = losses.lock().unwrap().clone();
    losses.sort_by_key(|(key, _)| *key);
    assert_eq!(
        losses,
        [
            ("closed", LostReason::Closed),
            ("expired", LostReason::Expired),
            ("taken", LostReason::Taken),
        ]
    );
}

/// Dropping such a callback releases its lock, which must not deadlock inside the client.
#[test]
fn callback_may_own_lock() {
    let server = server();
    let client = client(&server);
    let hold = |key: &str| client.acquire(key).wait(TIMEOUT).block().unwrap();

    // Each stage disposes of a callback that owns `inner`. The next `hold("inner")` succeeds only
    // if that has released it.
    let outer = hold("outer");
    let inner = hold("inner");
    outer.on_lost(move |_| drop(inner));
    assert_finishes("a lock is dropped with its callback", move || drop(outer));

    let blocked = hold("blocked");
    let inner = hold("inner");
    let acquire = client.acquire("blocked").on_lost(move |_| drop(inner));
    assert_finishes("a future is dropped with its callback", move || {
        let mut future = std::pin::pin!(acquire.into_future());
        let mut context = Context::from_waker(Waker::noop());
        assert!(future.as_mut().poll(&mut context).is_pending());
    });

    let inner = hold("inner");
    let acquire = client.acquire("blocked").wait(Duration::from_millis(20));
    let acquire = acquire.on_lost(move |_| drop(inner));
    assert_finishes("an acquire without success drops its callback", move || {
        assert_eq!(acquire.block().unwrap_err().kind(), &ErrorKind::WaitTimeout);
    });

    let left = hold("left");
    let inner = hold("inner");
    left.on_lost(move |_| drop(inner));
    assert_finishes("a lock that is detached drops its callback", move || {
        left.detach();
    });

    drop(hold("inner"));
    drop(blocked);
}

#[test]
fn dropped_lost_future_frees_waker() {
    /// A waker whose copies `Arc::strong_count` can count.
    struct Counted;

    #[expect(clippy::manual_noop_waker, reason = "`Waker::noop` cannot be counted")]
    impl Wake for Counted {
        fn wake(self: Arc<Counted>) {}
    }

    const FUTURES: u32 = 100;

    let server = server();
    let lock = client(&server).acquire("k").block().unwrap();
    let counted = Arc::new(Counted);

    for _ in 0..FUTURES {
        let waker = Waker::from(counted.clone());
        let mut context = Context::from_waker(&waker);
        let mut lost = std::pin::pin!(lock.wait_lost().into_future());
        assert!(lost.as_mut().poll(&mut context).is_pending());
        assert!(lost.as_mut().poll(&mut context).is_pending());

        // The references are `counted`, `waker`, and one copy for both polls of this future.
        assert_eq!(Arc::strong_count(&counted), 3);
    }
    assert_eq!(Arc::strong_count(&counted), 1);
}

#[test]
fn wait_lost_resolves_after_release() {
    assert_finishes("wait_lost() did not resolve", || {
        let server = server();
        let lock = client(&server).acquire("k").block().unwrap();

        // The call resolves both during the release and after it.
        let results = pollster::block_on(async { tokio::join!(lock.wait_lost(), lock.release()) });
        assert_eq!(results, (Ok(LockEnd::Released), Ok(true)));
        assert_eq!(lock.wait_lost().block(), Ok(LockEnd::Released));

        // Dropping a blocking lock also resolves a call that was created earlier.
        let lock = fairlock::blocking::Lock::from(client(&server).acquire("k").block().unwrap());
        assert_eq!(lock.wait_lost(Duration::ZERO), Ok(None));
        let waiting = fairlock::Lock::wait_lost(&lock);
        drop(lock);
        assert_eq!(waiting.block(), Ok(LockEnd::Released));
    });
}
