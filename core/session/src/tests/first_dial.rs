//! Calls that start before the client has a connection.

use super::*;

#[test]
fn waits_for_connection() {
    let mut h = retrying_for(5_000);
    let call = h.acquire("k", wait_ms(10_000));
    h.refuse(0);
    h.refuse(1);

    // The server comes up after 3.3 s, which is within `retry_for` and leaves 6.7 s of the wait.
    h.advance(3_300 * MS);
    assert_eq!(h.result(call), None);

    h.accept(0);
    let line = h.line(0);
    assert_eq!(
        line, "A k 30 6.7 #1",
        "first attempt with the remaining wait"
    );
}

#[test]
fn fails_after_attempting_every_connection() {
    let mut h = retrying_for(0);

    // The second call checks that the failed dials of the first do not count for it. Half a second
    // exceeds `MIN_RECONNECT_DELAY`, so the client redials both connections.
    for _ in 0..2 {
        let call = h.acquire("k", Wait::Forever);
        h.advance(SECOND / 2);

        h.refuse(0);
        assert_eq!(h.result(call), None);
        h.refuse(1);
        assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
        h.advance(MS);
    }
}

#[test]
fn wait_expires_without_connection() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", wait_ms(500));
    h.refuse(0);
    h.refuse(1);

    // The wait is shorter than `RETRY_FOR`, so it decides when the call fails.
    h.advance(500 * MS - 1);
    assert_eq!(h.result(call), None);

    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    assert!(h.session.cx.router.is_empty());
}

#[test]
fn rejection_by_all_fails_immediately() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    for slot in [0, 1] {
        h.connect(slot);
        h.reply(slot, "E H - auth wrong secret");
    }

    assert_eq!(
        h.error(call),
        ErrorKind::Refused {
            code: ErrorCode::Auth
        }
    );
}

#[test]
fn full_server_is_retried() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);
    let began = h.now;

    while !h.results.contains_key(&call) {
        assert!(h.now < began + 2 * RETRY_FOR, "still retrying");
        for slot in h.slots() {
            h.connect(slot);
            h.reply(slot, "E ? - busy max_connections reached");
        }
        h.advance(10 * MS);
    }

    let code = ErrorCode::Busy;
    assert_eq!(h.error(call), ErrorKind::Refused { code });
    assert!(h.now >= began + RETRY_FOR);

    // Without the call's retries, each of the two connections would have made only its first dial,
    // and at most one more after `RECONNECT_INTERVAL`.
    assert!(h.dials.len() > 4, "{:?}", h.dials);
}

#[test]
fn silent_dial_is_repeated_while_slow_handshake_continues() {
    // `slot` is the dial that succeeds: the slow original (0) or the repeated one (1).
    for (slot, wait) in [(0, Wait::No), (1, Wait::No), (1, Wait::Forever)] {
        let mut h = retrying_for(0);
        let start = h.now;
        let first = h.sockets[&0].id;
        let call = h.acquire("k", wait);

        // The session has started with two dials. Only the second is repeated.
        h.advance(SILENT_DIAL);
        assert_eq!(h.dials[2..], [(start + SILENT_DIAL, 1)]);

        // The first continues, even when it has been silent for twice as long.
        h.advance(SILENT_DIAL);
        assert_eq!(h.sockets[&0].id, first);

        h.accept(slot);
        let line = h.line(slot);
        h.reply(slot, &format!("A k 100 {}", tag(&line)));
        h.grant(call);
    }
}

#[test]
fn silent_dial_does_not_use_up_retry_for_of_waiter() {
    // A waiter's `retry_for` starts only when the dial times out. Its wait outlasts both.
    for (wait, expected) in [
        (Wait::No, RETRY_FOR),
        (wait_ms(20_000), CONNECT_TIMEOUT + RETRY_FOR),
    ] {
        let mut h = Harness::new(&["a:1"]);
        let call = h.acquire("k", wait);
        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(elapsed, expected);
    }
}

#[test]
fn refused_dial_does_not_extend_retry_for() {
    let mut h = retrying_for(500);
    let call = h.acquire("k", Wait::Forever);

    // The dials fail before `SILENT_DIAL`, so their time counts towards `retry_for`.
    h.advance(100 * MS);
    h.refuse(0);
    h.refuse(1);

    let (error, elapsed) = failure(&mut h, call);
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
    assert_eq!(elapsed, 400 * MS, "the rest of `retry_for`");
}

/// The wait of 1 ms ends before any connection exists, but the call still asks the active node.
#[test]
fn shortest_wait_on_new_client_gets_free_key() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", wait_ms(1));

    // The first connection leads to a standby.
    h.advance(50 * MS);
    h.accept_as(0, "standby", "b:1", "a:1,b:1");
    assert_eq!(h.line(0), "A k 30 0.001 #1");

    // Its redirect requires another dial. Both dials together take less than `REPLY_GRACE`.
    h.reply(0, "M A k b:1 #1");
    h.advance(50 * MS);
    h.accept(2);
    assert_eq!(h.line(2), "A k 30 0.001 #1");
    h.reply(2, "A k 100 #1");
    h.grant(call);
}
