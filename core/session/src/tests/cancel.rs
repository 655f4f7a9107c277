//! Acquires that are cancelled or time out must leave nothing behind, here or on the server.

use super::*;
use crate::session::MAX_IN_FLIGHT;

/// Many retransmission intervals, but too short for an idle connection to send a ping.
const QUIET_PERIOD: Micros = PING_INTERVAL - SECOND;

#[test]
fn local_timeout_cancels_request() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(500));
    let (slot, line) = h.all_lines().pop().expect("sent");
    assert_eq!(line, "A k 30 0.5 #1");

    // The server never answers, so the call fails after its wait and the grace period.
    h.advance_alive(500 * MS + REPLY_GRACE - 1);
    assert_eq!(h.result(call), None);
    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);

    let [(first, line)] = h.all_lines().try_into().expect("one cancel");
    assert_eq!(line, "C k #1.1");

    // The cancel is retransmitted until it is answered.
    h.advance(RETRANSMIT_INTERVAL);
    let (other, line) = h.all_lines().pop().expect("a retransmission");
    assert_eq!(line, "C k #1.1");
    assert_ne!(other, first, "over another connection");

    h.reply(other, "C k none #1.1");
    h.advance(QUIET_PERIOD);
    let all = h.all_lines();
    assert!(
        !all.iter().any(|(_, line)| line.starts_with('C')),
        "{all:?}"
    );

    // A late grant is released.
    h.reply(slot, "A k 9 #1");
    let (_, line) = h.all_lines().pop().expect("a release");
    assert!(line.starts_with("R k 9 #"), "{line}");
}

#[test]
fn timeout_cancels_lost_attempt() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(1000));
    let (slot, _) = h.all_lines().pop().expect("sent");

    h.disconnect(slot);
    let (slot, line) = h.all_lines().pop().expect("sent again");
    assert_eq!(line, "A k 30 1 #1.1");
    h.reply(slot, "T k #1.1");
    assert_eq!(h.error(call), ErrorKind::WaitTimeout);

    // The first attempt may still be queued.
    let (_, line) = h.all_lines().pop().expect("a cancel");
    assert_eq!(line, "C k #1.2");
}

#[test]
fn cancel_releases_racing_grant() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);
    let (slot, _) = h.all_lines().pop().expect("sent");

    h.cancel(call);
    assert_eq!(h.error(call), ErrorKind::Cancelled);
    assert_eq!(h.line(slot), "C k #1", "same connection and attempt");

    // The grant was already in flight.
    h.reply(slot, "A k 9 #1");
    assert!(h.line(slot).starts_with("R k 9 #"));
    h.reply(slot, "C k ok #1");
    h.reply(slot, "R k stale #2");

    // Nothing is retransmitted.
    h.advance(QUIET_PERIOD);
    assert!(h.all_lines().is_empty());
    assert!(h.session.cx.router.is_empty());
}

/// On another connection, the cancel can overtake the acquire, so it has the next attempt's tag.
#[test]
fn resent_cancel_uses_next_attempt() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);
    let (slot, _) = h.all_lines().pop().expect("sent");

    h.cancel(call);
    h.disconnect(slot);

    h.advance(RETRANSMIT_INTERVAL);
    let (other, line) = h.all_lines().pop().expect("a retransmission");
    assert_eq!(line, "C k #1.1");
    h.reply(other, "C k ok #1.1");
    assert!(h.session.cx.router.is_empty());
}

#[test]
fn unsent_call_needs_no_cancel() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);
    h.cancel(call);
    assert_eq!(h.error(call), ErrorKind::Cancelled);

    h.accept_all();
    assert!(h.all_lines().is_empty());
    assert_eq!(h.session.in_flight(), 0);
}

#[test]
fn failed_calls_leak_nothing() {
    enum Ending {
        Timeout,
        Cancel,
        Refusal,
    }

    /// The calls exceed the limit on those in flight, so a leak would also get them refused.
    const ROUNDS: usize = 2 * MAX_IN_FLIGHT;

    let mut h = Harness::connected(&["a:1"]);
    for _ in 0..ROUNDS {
        for wait in [Wait::No, wait_ms(50)] {
            for ending in [Ending::Timeout, Ending::Cancel, Ending::Refusal] {
                let call = h.acquire("k", wait);
                let (slot, line) = h.all_lines().pop().expect("sent");

                match ending {
                    Ending::Timeout => h.reply(slot, &format!("T k {}", tag(&line))),
                    Ending::Cancel => {
                        h.cancel(call);
                        let cancel = h.line(slot);
                        h.reply(slot, &format!("C k ok {}", tag(&cancel)));
                    }
                    Ending::Refusal => h.reply(slot, &format!("E A k busy {} full", tag(&line))),
                }
                assert!(h.result(call).is_some());
            }
        }
    }

    let session = &h.session;
    assert_eq!(session.in_flight(), 0);
    assert_eq!(session.lock_count(), 0);
    assert!(session.cx.router.is_empty());
    assert!(session.cx.scheduler.awaiting_connection().is_empty());
    assert!(session.cx.scheduler.next_deadline().is_none());
}

#[test]
fn cancelled_calls_leave_connection_queue() {
    let mut h = Harness::new(&["a:1"]);
    for _ in 0..MAX_IN_FLIGHT {
        let call = h.acquire("k", Wait::Forever);
        h.cancel(call);
        assert!(h.result(call).is_some());
    }

    assert!(h.session.cx.scheduler.awaiting_connection().is_empty());
}
