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
