//! Closing, draining and exit.

use super::*;
use crate::ErrorExt;

/// The lease of a lock that the session renews.
const LEASE: Micros = 3 * SECOND;
/// A lease is renewed after a third of it.
const RENEW_INTERVAL: Micros = LEASE / 3;

/// Holds `k` with a renewed [`LEASE`].
fn hold_renewed(h: &mut Harness, target: fn(Key) -> Target) -> LockId {
    let call = h.submit(renewed(target));
    answer(h, "A k 100");
    h.grant(call).lock
}

/// Like `hold_renewed`, and closes the client.
fn close_holding(h: &mut Harness, target: fn(Key) -> Target) -> LockId {
    let lock = hold_renewed(h, target);
    h.submit(Command::Close);
    assert_eq!(h.all_lines(), []);
    lock
}

/// Returns a command that acquires `k` with a renewed [`LEASE`].
fn renewed(target: fn(Key) -> Target) -> Command {
    let options = AcquireOptions {
        lease: Some(Duration::from_micros(LEASE)),
        keep_alive: Some(true),
        ..AcquireOptions::default()
    };
    let key = Key::new(b"k").expect("a key");
    options.command(target(key)).expect("valid options")
}

/// Replies to the only unread request, which must have the same opcode as `reply`.
#[track_caller]
fn answer(h: &mut Harness, reply: &str) {
    let [(slot, line)] = h.all_lines().try_into().expect("one request");
    assert_eq!(line[..1], reply[..1], "{line}");
    h.reply(slot, &format!("{reply} {}", tag(&line)));
}

/// Answers the automatic renewals of `k` for longer than its lease.
#[track_caller]
fn assert_still_renewed(h: &mut Harness) {
    for _ in 0..=LEASE / RENEW_INTERVAL {
        h.advance(RENEW_INTERVAL);
        answer(h, "K k ok");
    }
}

#[test]
fn close_fails_calls_that_name_no_lock() {
    let mut h = Harness::connected(&["a:1"]);
    let waiting = h.acquire("waiting", Wait::Forever);
    let key = Key::new(b"k").expect("a key");
    let query = h.submit(Command::Inspect { key });
    // Discard their requests, which are never answered.
    h.all_lines();

    let closing = [h.submit(Command::Close), h.submit(Command::Close)];
    assert_eq!(h.error(waiting), ErrorKind::Closed);
    assert_eq!(h.error(query), ErrorKind::Closed);
    let late = h.acquire("late", Wait::Forever);
    assert_eq!(h.error(late), ErrorKind::Closed);

    // Closing waits for the reply to the cancellation of the acquire.
    for call in closing {
        assert_eq!(h.result(call), None);
    }
    answer(&mut h, "C waiting ok");
    assert!(h.finished && h.sockets.is_empty());
    assert_eq!(h.session.poll_timeout(), None);

    // Closing is idempotent.
    let repeated = h.submit(Command::Close);
    for call in [closing[0], closing[1], repeated] {
        assert_eq!(h.result(call), Some(Ok(CallOutcome::Done)));
    }
}

#[test]
fn close_times_out() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    let closing = h.submit(Command::Close);

    // The cancellation of the acquire is never answered.
    h.advance(CLOSE_TIMEOUT - 1);
    assert_eq!(h.result(closing), None);
    h.advance(1);
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    assert!(h.finished);
}

#[test]
fn drain_waits_for_releases() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("held", 60_000, false);

    h.session.drop_lock(grant.lock, h.now);
    h.session.drain(h.now);
    h.pump();
    assert!(!h.finished);
    let (slot, line) = h.all_lines().pop().expect("a release");
    h.reply(slot, &format!("R held ok {}", tag(&line)));
    assert!(h.finished && h.sockets.is_empty());

    // Without a pending release, the session ends at once.
    let mut h = Harness::connected(&["a:1"]);
    h.session.drain(h.now);
    h.pump();
    assert!(h.finished);
}

#[test]
fn close_before_connect_is_immediate() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    let closing = h.submit(Command::Close);
    assert_eq!(h.error(call), ErrorKind::Closed);
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    assert!(h.finished && h.sockets.is_empty());
}

#[test]
fn lost_lock_keeps_closed_session_for_the_rest_of_its_lease() {
    const LONG_LEASE: Micros = 8 * SECOND;
    /// A lock counts as lost once only this much of its lease remains.
    const LAST_EIGHTH: Micros = LONG_LEASE / 8;

    for is_released in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", LONG_LEASE / MS, false).lock;

        // Skip ahead without running any timer, so that the close itself finds the lock lost.
        h.now += LONG_LEASE - LAST_EIGHTH;
        h.submit(Command::Close);
        assert_eq!(h.lost, [(lock, LostReason::Expired)]);
        assert!(h.all_lines().is_empty() && !h.finished);

        if is_released {
            h.submit(Command::ReleaseLock { lock });
            answer(&mut h, "R k ok");
        } else {
            h.advance(LAST_EIGHTH - 1);
            assert!(!h.finished);
            h.advance(1);
        }
        assert!(h.finished);

        // A release after the end of the session starts nothing.
        h.submit(Command::ReleaseLock { lock });
        assert_eq!(h.session.poll_timeout(), None);
    }
}

#[test]
fn lock_outlives_close() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = hold_renewed(&mut h, Target::Key);

    let closing = h.submit(Command::Close);
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    let warning = h.logs.last().expect("a warning");
    assert_eq!(
        (warning.event, warning.level),
        ("locks_held", LogLevel::Warn)
    );
    assert!(warning.message.ends_with(r#": "k""#), "{}", warning.message);

    let late = h.acquire("late", Wait::Forever);
    assert_eq!(h.error(late), ErrorKind::Closed);

    // The lock is still renewed automatically.
    assert_still_renewed(&mut h);

    // It can also be renewed on request, and another close does not abort that call.
    let renewal = h.submit(Command::RenewLock { lock, lease: None });
    h.submit(Command::Close);
    answer(&mut h, "K k ok");
    assert_eq!(h.result(renewal), Some(Ok(CallOutcome::Done)));

    // Its release ends the session.
    let exit = h.submit(Command::FinishLock { lock });
    assert!(!h.finished);
    answer(&mut h, "R k ok");
    assert_eq!(h.result(exit), Some(Ok(CallOutcome::Done)));
    assert!(h.finished && h.lost.is_empty());
}

#[test]
fn close_does_not_fail_the_exit_of_a_scope() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, true).lock;
    let exit = h.submit(Command::FinishLock { lock });
    let closing = h.submit(Command::Close);

    h.advance(CLOSE_TIMEOUT);
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));

    // The release is never answered, which is no error at the end of a scope.
    h.advance(RETRANSMIT_TIMEOUT - CLOSE_TIMEOUT);
    assert_eq!(h.result(exit), Some(Ok(CallOutcome::Done)));
    assert!(h.finished);
}

#[test]
fn close_ends_leadership_but_keeps_the_key() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_holding(&mut h, Target::Campaign);

    let reason = LostReason::Closed;
    assert_eq!(h.lost, [(lock, reason)]);
    assert!(!h.status(lock).held);
    let wait = h.submit(Command::WaitLost { lock });
    let loss = Error::lost(reason, b"k");
    assert_eq!(h.result(wait), Some(Ok(CallOutcome::Ended(Some(loss)))));

    // The key stays renewed until the leader has stopped working.
    assert_still_renewed(&mut h);

    let exit = h.submit(Command::FinishLock { lock });
    assert_eq!(h.result(exit), None, "waits for the release");
    answer(&mut h, "R k ok");
    assert_eq!(h.error(exit), ErrorKind::LockLost { reason });
    assert!(h.finished);
    assert_eq!(h.lost.len(), 1);
}

/// `Close` completes when the leader has released its key, or else after `CLOSE_TIMEOUT`.
#[test]
fn close_waits_for_resignation() {
    for resigns in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = hold_renewed(&mut h, Target::Campaign);
        let closing = h.submit(Command::Close);

        h.advance(CLOSE_TIMEOUT - 1);
        if resigns {
            h.submit(Command::ReleaseLock { lock });
        }
        assert_eq!(h.result(closing), None);

        if resigns {
            answer(&mut h, "R k ok");
        } else {
            h.advance(1);
        }
        assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
        assert_eq!(h.finished, resigns);
    }
}

/// An open client keeps renewing a lock whose handle was freed by a garbage collector. A closed one
/// must not, or its session would never end.
#[test]
fn collected_lock_expires_after_close() {
    for is_collected_first in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = hold_renewed(&mut h, Target::Key);

        if !is_collected_first {
            h.submit(Command::Close);
        }
        let is_still_renewed = h.session.handle_collected(lock, h.now);
        assert_eq!(is_still_renewed, is_collected_first);
        h.submit(Command::Close);

        // The lease runs out without a renewal.
        h.advance(LEASE - RENEW_INTERVAL);
        assert!(h.all_lines().is_empty() && !h.finished);

        h.advance(RENEW_INTERVAL);
        assert_eq!(h.lost, [(lock, LostReason::Expired)]);
        assert!(h.finished && h.session.lock_count() == 0);
    }
}

#[test]
fn exit_completes_releases_and_leaves_held_locks() {
    let mut h = Harness::connected(&["a:1"]);
    hold_renewed(&mut h, Target::Campaign);
    let lock = h.hold("released", 30_000, true).lock;
    h.submit(Command::ReleaseLock { lock });

    let exit = h.submit(Command::Exit);
    assert_eq!(h.result(exit), None);

    answer(&mut h, "R released ok");
    assert_eq!(h.result(exit), Some(Ok(CallOutcome::Done)));
    assert!(h.finished && h.lost.is_empty());
}

#[test]
fn held_locks_are_logged_once_by_close_or_exit() {
    /// What the application has done with its client before the exit.
    #[derive(Debug)]
    enum Client {
        Open,
        Dropped,
        ClosedAndDropped,
    }

    for client in [Client::Open, Client::Dropped, Client::ClosedAndDropped] {
        let mut h = Harness::connected(&["a:1"]);
        hold_renewed(&mut h, Target::Key);
        match client {
            Client::Open => {}
            Client::Dropped => h.session.drain(h.now),
            Client::ClosedAndDropped => {
                h.submit(Command::Close);
                h.session.drain(h.now);
            }
        }

        h.submit(Command::Exit);
        let warnings = h.logs.iter().filter(|log| log.event == "locks_held");
        let messages = Vec::from_iter(warnings.map(|log| &log.message));
        assert_eq!(messages.len(), 1, "{client:?}: {messages:?}");
        assert!(messages[0].ends_with(r#": "k""#), "{messages:?}");
    }
}

#[test]
fn closed_session_ends_however_its_last_lock_does() {
    // The lock is detached.
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_holding(&mut h, Target::Key);
    h.session.detach_lock(lock, h.now);
    h.pump();
    assert!(h.finished);

    // The lock is dropped.
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_holding(&mut h, Target::Campaign);
    h.session.drop_lock(lock, h.now);
    h.pump();
    answer(&mut h, "R k ok");
    assert!(h.finished);

    // The lock is lost, and then released.
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_holding(&mut h, Target::Key);
    h.advance(RENEW_INTERVAL);
    answer(&mut h, "K k stale");
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
    h.submit(Command::ReleaseLock { lock });
    answer(&mut h, "R k stale");
    assert!(h.finished);
}

#[test]
fn full_session_accepts_release_and_close() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", 60_000, false);

    for _ in 0..crate::session::MAX_IN_FLIGHT {
        h.acquire("k", Wait::Forever);
    }

    let rejected = h.acquire("k", Wait::Forever);
    let code = ErrorCode::Busy;
    assert_eq!(h.error(rejected), ErrorKind::Refused { code });

    // Neither call is refused. Both wait for the server's replies.
    let releasing = h.submit(Command::ReleaseLock { lock: grant.lock });
    let closing = h.submit(Command::Close);
    assert_eq!(h.result(releasing), None);
    assert_eq!(h.result(closing), None);
}

#[test]
fn close_waits_while_confirmations_arrive() {
    // One cancellation is confirmed every 0.8 s, until the server falls silent. Closing ends 1 s
    // after the last confirmation, or else with the 5 s of a release.
    const GAP: Micros = 800 * MS;
    for (confirmations, duration) in [(2, 2 * GAP + CLOSE_TIMEOUT), (6, RETRANSMIT_TIMEOUT)] {
        let mut h = Harness::connected(&["a:1"]);
        for key in 0..10 {
            h.acquire(&key.to_string(), Wait::Forever);
        }
        let closing = h.submit(Command::Close);

        for key in 0..confirmations {
            h.advance(GAP);
            assert_eq!(h.result(closing), None);
            h.respond(&format!("C {key}"), &format!("C {key} ok"));
        }

        h.advance(duration - confirmations * GAP - 1);
        assert_eq!(h.result(closing), None);
        h.advance(1);
        assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    }
}
