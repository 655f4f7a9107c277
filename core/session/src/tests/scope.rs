//! Leaving the scope of a lock, which fails if the lock was lost in it.

use super::*;

const LEASE_MS: u64 = 1_000;
const LEASE: Micros = LEASE_MS * MS;

#[test]
fn expiry_fails_scope() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, false).lock;

    // The lock is lost after seven eighths of its lease.
    h.advance(LEASE * 9 / 10);
    let call = h.submit(Command::FinishLock { lock });
    let reason = LostReason::Expired;
    assert_eq!(h.error(call), ErrorKind::LockLost { reason });

    // The server may still have the grant, so the client releases it anyway.
    let (_, release) = &h.all_lines()[0];
    assert!(release.starts_with("R k 100"));
}

/// A scope does not report the loss of a lock that the application has released itself.
#[test]
fn release_in_body_suppresses_loss() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, false).lock;
    h.advance(LEASE);
    assert_eq!(h.lost, [(lock, LostReason::Expired)]);

    h.submit(Command::ReleaseLock { lock });
    let call = h.submit(Command::FinishLock { lock });
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Done)));
}

#[test]
fn unconfirmed_release_only_logs() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, false).lock;

    let call = h.submit(Command::FinishLock { lock });
    // The server never answers the release.
    h.advance(RETRANSMIT_TIMEOUT + SECOND);
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Done)));
    assert!(h.logs.iter().any(|record| record.event == "release_failed"));
}

#[test]
fn scope_does_not_repeat_release_of_dropped_lock() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    h.session.drop_lock(lock, h.now);
    let call = h.submit(Command::FinishLock { lock });
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Done)));

    // The only request is the release that the drop has sent.
    assert_eq!(h.all_lines().len(), 1);
}
