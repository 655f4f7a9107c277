//! Closing and draining.

use super::*;

#[test]
fn close_fails_calls_and_releases_locks() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("held", 60_000, true);
    let waiting = h.acquire("waiting", Wait::Forever);
    let key = Key::encode(b"k").expect("a key");
    let query = h.submit(Command::Inspect { key });
    h.all_lines();
    let closing = h.submit(Command::Close);
    assert_eq!(h.error(waiting), ErrorKind::Closed);
    assert_eq!(h.error(query), ErrorKind::Closed);
    assert_eq!(h.lost, [(grant.lock, LostReason::Closed)]);
    assert_eq!(h.result(closing), None, "waits for the release");
    let late = h.acquire("late", Wait::Forever);
    assert_eq!(h.error(late), ErrorKind::Closed);
    for (index, line) in h.all_lines() {
        let reply = match line.as_bytes()[0] {
            b'R' => format!("R held ok {}", tag(&line)),
            b'C' => format!("C waiting ok {}", tag(&line)),
            _ => panic!("{line}"),
        };
        h.reply(index, &reply);
    }
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    assert!(h.finished && h.sockets.is_empty());
    assert_eq!(h.session.poll_timeout(), None);
    // The lock handle remains usable.
    let call = h.submit(Command::ReleaseLock { lock: grant.lock });
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Stale)));
    let call = h.submit(Command::RenewLock {
        lock: grant.lock,
        lease: None,
    });
    assert_eq!(h.error(call), ErrorKind::Closed);
    h.session.drop_lock(grant.lock, h.now);
    let again = h.submit(Command::Close);
    assert_eq!(h.result(again), Some(Ok(CallOutcome::Done)));
}

#[test]
fn close_times_out() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("held", 60_000, false);
    let closing = h.submit(Command::Close);
    h.advance(SECOND - 1);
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
    let (index, line) = h.all_lines().pop().expect("a release");
    h.reply(index, &format!("R held ok {}", tag(&line)));
    assert!(h.finished && h.sockets.is_empty());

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
fn close_releases_overdue_lock() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", 8_000, false);
    h.now += 7 * SECOND;
    h.submit(Command::Close);
    assert_eq!(h.lost, [(grant.lock, LostReason::Expired)]);
    let (_, line) = h.all_lines().pop().expect("a release");
    assert!(line.starts_with("R k 100 #"), "{line}");
}

/// Holds `k` in a scope with a renewed lease of 3 s, and closes the client.
fn close_in_scope(h: &mut Harness, command: Command) -> LockId {
    let call = h.submit(command);
    answer(h, "A k 100");
    let lock = h.grant(call).lock;
    h.session.enter_scope(lock);
    let closing = h.submit(Command::Close);
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    assert_eq!(h.all_lines(), []);
    lock
}

fn renewed(target: fn(Key) -> Target) -> Command {
    let options = AcquireOptions {
        lease: Some(Duration::from_secs(3)),
        keep_alive: Some(true),
        ..AcquireOptions::default()
    };
    let key = Key::encode(b"k").expect("a key");
    options.command(target(key)).expect("valid options")
}

/// Replies to the only unread request, which must have the same opcode as `reply`.
#[track_caller]
fn answer(h: &mut Harness, reply: &str) {
    let [(slot, line)] = h.all_lines().try_into().expect("one request");
    assert_eq!(line[..1], reply[..1], "{line}");
    h.reply(slot, &format!("{reply} {}", tag(&line)));
}

#[test]
fn scope_keeps_its_lock_after_close() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_in_scope(&mut h, renewed(Target::Key));
    let late = h.acquire("late", Wait::Forever);
    assert_eq!(h.error(late), ErrorKind::Closed);
    for _ in 0..4 {
        h.advance(SECOND);
        answer(&mut h, "K k ok");
    }
    let renewal = h.submit(Command::RenewLock { lock, lease: None });
    h.submit(Command::Close);
    answer(&mut h, "K k ok");
    assert_eq!(h.result(renewal), Some(Ok(CallOutcome::Done)));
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
    h.session.enter_scope(lock);
    let exit = h.submit(Command::FinishLock { lock });
    let closing = h.submit(Command::Close);
    h.advance(SECOND);
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    h.advance(4 * SECOND);
    assert_eq!(h.result(exit), Some(Ok(CallOutcome::Done)));
    assert!(h.finished);
}

#[test]
fn close_tells_a_leader_to_stop_but_keeps_its_key() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_in_scope(&mut h, renewed(Target::Campaign));
    let reason = LostReason::Closed;
    assert_eq!(h.lost, [(lock, reason)]);
    assert!(!h.status(lock).held);
    let wait = h.submit(Command::WaitLost { lock });
    let loss = Error::lost(reason, b"k");
    assert_eq!(h.result(wait), Some(Ok(CallOutcome::Ended(Some(loss)))));
    for _ in 0..4 {
        h.advance(SECOND);
        answer(&mut h, "K k ok");
    }
    let exit = h.submit(Command::FinishLock { lock });
    assert_eq!(h.result(exit), None, "waits for the release");
    answer(&mut h, "R k ok");
    assert_eq!(h.error(exit), ErrorKind::LockLost { reason });
    assert!(h.finished);
    assert_eq!(h.lost.len(), 1);
}

#[test]
fn closed_session_ends_however_its_scope_does() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = close_in_scope(&mut h, renewed(Target::Key));
    h.session.detach_lock(lock, h.now);
    h.pump();
    assert!(h.finished);

    let mut h = Harness::connected(&["a:1"]);
    let lock = close_in_scope(&mut h, renewed(Target::Campaign));
    h.session.drop_lock(lock, h.now);
    h.pump();
    answer(&mut h, "R k ok");
    assert!(h.finished);

    let mut h = Harness::connected(&["a:1"]);
    let lock = close_in_scope(&mut h, renewed(Target::Key));
    h.session.handle_collected(lock, h.now);
    h.pump();
    answer(&mut h, "R k ok");
    assert!(h.finished);

    let mut h = Harness::connected(&["a:1"]);
    let lock = close_in_scope(&mut h, renewed(Target::Key));
    h.advance(SECOND);
    answer(&mut h, "K k stale");
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
    assert!(h.finished);
}
