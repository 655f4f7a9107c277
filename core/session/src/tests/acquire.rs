//! The tag and the wait of an acquire, and the results that end it.

use super::*;

#[test]
fn replies_are_matched_by_tag() {
    let mut h = Harness::connected(&["a:1", "b:1"]);
    let first = h.acquire("k", wait_ms(5000));
    h.acquire("other", wait_ms(5000));
    let second = h.acquire("k", wait_ms(1000));

    // Both requests for `k` share a connection, so only their tags distinguish the replies.
    let lines = h.all_lines();
    assert_eq!(
        lines,
        [
            (0, "A other 30 5 #2".to_owned()),
            (1, "A k 30 5 #1".to_owned()),
            (1, "A k 30 1 #3".to_owned()),
        ]
    );

    // The replies arrive in reverse order.
    h.reply(1, "T k #3");
    assert_eq!(h.error(second), ErrorKind::WaitTimeout);
    h.reply(1, "A k 9 #1");
    assert_eq!(h.grant(first).token, token(9));
}

#[test]
fn try_acquire_reports_not_acquired() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::No);
    let (slot, line) = h.all_lines().pop().expect("sent");
    assert_eq!(line, "A k 30 - #1");

    h.reply(slot, "T k #1");
    assert!(matches!(
        h.result(call),
        Some(Ok(CallOutcome::NotAcquired(_)))
    ));

    // Nothing is retried or cancelled, long after either would have ended. The server answers the
    // pings, because a connection that fails discards its unread requests.
    h.advance_alive(4 * RETRANSMIT_TIMEOUT);
    assert_eq!(h.all_lines(), []);
}

#[test]
fn remaining_wait_is_rounded_up() {
    // These leave 1.7 ms and 1.3 ms of the wait for the retry.
    for elapsed in [8 * MS + 300, 8 * MS + 700] {
        let mut h = Harness::new(&["a:1", "b:1"]);
        h.accept_as(0, "active", "a:1", "a:1,b:1");
        h.accept_as(1, "standby", "a:1", "a:1,b:1");

        h.acquire("k", wait_ms(10));
        assert_eq!(h.line(0), "A k 30 0.01 #1");

        h.advance(elapsed);
        h.disconnect(0);
        assert_eq!(h.line(1), "A k 30 0.002 #1.1");
    }
}

/// A wait of `0` would be unlimited.
#[test]
fn remaining_wait_is_never_zero() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(500));
    let (slot, _) = h.all_lines().pop().expect("sent");

    // The wait is over, but the client still tries to get a reply for `REPLY_GRACE`.
    h.advance(600 * MS);
    h.disconnect(slot);

    let other_slot = 1 - slot;
    assert_eq!(h.line(other_slot), "A k 30 0.001 #1.1");
    h.reply(other_slot, "T k #1.1");
    assert_eq!(h.error(call), ErrorKind::WaitTimeout);
}

/// `WaitTimeout` would mean that another client holds the lock, but no server has reported that.
#[test]
fn wait_that_ends_without_active_node_is_no_timeout() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");

    let call = h.acquire("k", wait_ms(2000));
    h.disconnect(0);

    // The standby refuses the retry just as the wait ends.
    h.advance_alive(2 * SECOND);
    h.reply(1, "E A k unavailable #1.1 no quorum");
    h.advance(0);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

/// Processes that are restored from one memory snapshot have the same client ID.
#[test]
fn clones_of_a_session_use_different_tags() {
    // The first tag is a quarter of the entropy, plus one. Even the highest leaves room to count.
    let cases = [
        (0, "#1.1"),
        (1 << 40, "#274877906945.1"),
        (u64::MAX, "#4611686018427387904.1"),
    ];
    for (entropy, expected) in cases {
        let mut h = Harness::connected(&["a:1"]);
        h.session.reseed_tags(entropy);
        h.acquire("k", Wait::Forever);
        let (slot, _) = h.all_lines().pop().expect("an acquire");

        // A retry keeps the number of the tag.
        h.disconnect(slot);
        let (_, retry) = h.all_lines().pop().expect("a retry");
        assert_eq!(tag(&retry), expected);
    }
}
