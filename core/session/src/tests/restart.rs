//! Calls whose server restarts or stays down.

use super::*;

/// Breaks both connections to a single server. The first request is on connection 1, and is retried
/// on connection 0 before that breaks too.
fn disconnect_both(h: &mut Harness) {
    h.disconnect(1);
    h.disconnect(0);
}

/// Accepts the next connection attempt, and returns its slot and the request sent on it.
#[track_caller]
fn request_after_reconnect(h: &mut Harness) -> (PoolSlot, String) {
    // Let the backoff of the request end, so that it is sent right after the handshake.
    h.advance(BACKOFF_STEP);

    let slot = h.advance_until_dial();
    h.accept(slot);
    (slot, h.line(slot))
}

/// Keeps the server up for `time`, with the only request in its queue. Returns that request's slot.
fn stay_up(h: &mut Harness, time: Micros) -> PoolSlot {
    let mut queued_on = None;
    for _ in 0..time / POLL_INTERVAL {
        h.accept_all();
        for (slot, line) in h.all_lines() {
            if line.starts_with('P') {
                h.reply(slot, &line);
            } else {
                queued_on = Some(slot);
            }
        }
        h.advance(POLL_INTERVAL);
    }
    queued_on.expect("a request")
}

#[test]
fn call_survives_restart() {
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum Stop {
        Crash,
        /// The server completes one more handshake while it is leaving.
        LastHandshake,
        RejectWaiters,
    }

    // The wait outlasts the restart, which takes about one `RECONNECT_INTERVAL`.
    const WAIT_MS: u64 = 20_000;

    for stop in [Stop::Crash, Stop::LastHandshake, Stop::RejectWaiters] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait_ms(WAIT_MS));
        h.advance(SECOND);

        if stop == Stop::RejectWaiters {
            // A graceful shutdown rejects waiters before it closes the connections.
            // The client retries at once on its other connection, and is rejected there too.
            for slot in [1, 0] {
                let line = h.lines(slot).remove(0);
                let refusal = format!("E A k unavailable {} this node is stopping", tag(&line));
                h.reply(slot, &refusal);
            }
        }

        disconnect_both(&mut h);
        if stop == Stop::LastHandshake {
            h.accept_as(0, "leaving", "-", "a:1");
            h.advance(MS);
            h.disconnect(0);
        }

        // The first dials come too early, and the next one finds the new server.
        h.refuse_all();
        let (slot, line) = request_after_reconnect(&mut h);
        assert_eq!(h.result(call), None, "{stop:?}");
        assert!(
            line.starts_with("A k 30 ") && line.contains(" #1"),
            "same tag: {line}"
        );
        h.reply(slot, &format!("A k 7 {}", tag(&line)));
        assert_eq!(h.grant(call).token, token(7));
    }
}

#[test]
fn call_survives_repeated_restarts() {
    struct Case {
        restarts: u32,
        uptime: Micros,
        /// Whether the server completes one more handshake while it is stopping.
        greets_while_stopping: bool,
    }

    // In both cases, the restarts together last much longer than `retry_for`.
    let frequent = Case {
        restarts: 20,
        uptime: SECOND,
        greets_while_stopping: false,
    };
    let rare = Case {
        restarts: 5,
        uptime: 8 * SECOND,
        greets_while_stopping: true,
    };

    for case in [frequent, rare] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);

        for restart in 0..case.restarts {
            let queued_on = stay_up(&mut h, case.uptime);

            // The server stops, and closes the connection with the request first.
            h.disconnect(queued_on);
            if case.greets_while_stopping {
                h.accept(queued_on);
            }
            for slot in [1 - queued_on, queued_on] {
                if h.sockets.contains_key(&slot) {
                    h.disconnect(slot);
                }
            }

            h.refuse_all();
            assert_eq!(
                h.result(call),
                None,
                "restart {restart} of {}",
                case.restarts
            );
        }
    }
}

#[test]
fn call_fails_if_server_stays_down() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    disconnect_both(&mut h);
    h.advance_refusing(RETRY_FOR - MS);
    assert_eq!(h.result(call), None);

    // The call fails after `retry_for`, at the latest with the next regular reconnect.
    h.advance_refusing(RECONNECT_INTERVAL);
    let error = h
        .result(call)
        .expect("completed")
        .expect_err("never granted");
    assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
    assert!(error.to_string().contains("connection refused"), "{error}");
}

/// A handshake alone does not end an outage, or the call would wait for as long as the loop lasts.
#[test]
fn call_fails_during_crash_loop() {
    // The server crashes this long after each handshake, and answers nothing until then.
    const UPTIME: Micros = 100 * MS;
    const DOWNTIME: Micros = 500 * MS;
    // This only keeps the test from hanging.
    const TIME_LIMIT: Micros = 20 * SECOND;

    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    let began = h.now;
    let mut down_until = began;
    while !h.results.contains_key(&call) {
        assert!(h.now < began + TIME_LIMIT, "call did not complete");

        for slot in [0, 1] {
            match h.sockets.get(&slot) {
                Some(socket) if socket.connected => {
                    h.disconnect(slot);
                    down_until = h.now + DOWNTIME;
                }
                Some(_) if h.now < down_until => h.refuse(slot),
                Some(_) => {
                    h.accept(slot);
                }
                None => {}
            }
        }
        h.advance(UPTIME);
    }

    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    assert!(h.now >= began + RETRY_FOR);
}

#[test]
fn campaign_outlasts_outage() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.submit(Command::Campaign {
        key: Key::new(b"k").expect("a key"),
        options: plain_options(30_000, Wait::Forever),
    });

    // An acquire would give up many times over. The campaign only logs the outage, once.
    disconnect_both(&mut h);
    h.advance_refusing(20 * RETRY_FOR);
    let outages = h.logs.iter().filter(|record| record.event == "outage");
    assert_eq!(outages.count(), 1);

    let (slot, line) = request_after_reconnect(&mut h);
    h.reply(slot, &format!("A k 7 {}", tag(&line)));
    assert_eq!(h.grant(call).token, token(7));
}

#[test]
fn wait_expiring_in_outage_is_connection_error() {
    const SHORT_WAIT_MS: u64 = 100;

    // The server goes down with 1 s of the wait left, which is less than `RETRY_FOR`.
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(2000));
    h.advance(SECOND);
    disconnect_both(&mut h);
    h.refuse_all();

    // The call ends with its wait, to the microsecond.
    h.advance(SECOND - 1);
    assert_eq!(h.result(call), None);
    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);

    // The server declines every attempt.
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(SHORT_WAIT_MS));

    // Run for a little longer than the wait, but far less than `REPLY_GRACE`.
    for _ in 0..SHORT_WAIT_MS * 3 / 2 {
        for (slot, line) in h.all_lines() {
            if line.starts_with('A') {
                h.reply(slot, &format!("E A k unavailable {} none", tag(&line)));
            }
        }
        h.advance(MS);
    }

    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    assert!(h.session.cx.router.is_empty());
}

#[test]
fn falls_back_to_discovered_node() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);
    let (slot, line) = h.all_lines().pop().expect("sent");

    // The client discovers `b:1` through a redirect.
    h.reply(slot, &format!("M A k b:1 {}", tag(&line)));
    h.accept(2);
    assert_eq!(h.line(2), "A k 30 0 #1");

    // The request moves back to the first node, which then crashes.
    h.reply(0, "N a:1");
    assert!(h.lines(2).is_empty());
    let (slot, _) = h.all_lines().pop().expect("a retry");
    h.disconnect(slot);
    h.disconnect(1 - slot);
    h.refuse_all();
    h.advance(BACKOFF_STEP);

    // The discovered node is the only one left.
    let line = h.lines(2).remove(0);
    assert!(line.starts_with("A k 30 0 #1."), "{line}");
    h.reply(2, &format!("A k 7 {}", tag(&line)));
    assert_eq!(h.grant(call).token, token(7));
}

#[test]
fn retry_for_expires_on_time() {
    const SHORT_RETRY_FOR: Micros = SECOND;

    let mut h = retrying_for(SHORT_RETRY_FOR / MS);
    h.accept_all();
    let call = h.acquire("k", Wait::Forever);

    disconnect_both(&mut h);
    h.advance(SHORT_RETRY_FOR - 1);
    assert_eq!(h.result(call), None);
    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

#[test]
fn try_acquire_and_query_survive_restart() {
    let key = Key::new(b"k").expect("a key");
    for command in [acquire("k", 30_000, Wait::No), Command::Inspect { key }] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(command);

        disconnect_both(&mut h);
        h.refuse_all();

        let (slot, line) = request_after_reconnect(&mut h);
        if line.starts_with('A') {
            assert!(line.starts_with("A k 30 - #1."), "{line}");
            h.reply(slot, &format!("T k {}", tag(&line)));
        } else {
            h.reply(slot, &format!("I k free 0 {}", tag(&line)));
        }
        assert!(h.result(call).is_some_and(|result| result.is_ok()));
    }
}

#[test]
fn cancel_during_outage_is_sent_later() {
    for close in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);

        disconnect_both(&mut h);
        h.refuse(0);

        if close {
            h.submit(Command::Close);
            assert_eq!(h.error(call), ErrorKind::Closed);
        } else {
            h.cancel(call);
            assert_eq!(h.error(call), ErrorKind::Cancelled);
        }

        // The server returns. The cancel covers both attempts of the acquire, `#1` and `#1.1`.
        h.accept(1);
        assert_eq!(h.line(1), "C k #1.2");

        // Nothing is left of the call, or comes back later as a replay.
        h.reply(1, "C k ok #1.2");
        h.advance(REPLAY_WINDOW + SECOND);
        assert!(h.session.cx.router.is_empty());
        assert_eq!(h.session.in_flight(), 0);
    }
}

#[test]
fn call_survives_restart_of_last_node() {
    // The seed decides the jitter, and thus whether a regular reconnect falls within `retry_for`.
    const SEEDS: u64 = 10;

    for seed in 0..SEEDS {
        // Only the first of three nodes is up.
        let mut h = Harness::with(&["a:1", "b:1", "c:1"], |config| config.seed = seed);
        h.accept(0);
        h.refuse_all();
        let call = h.acquire("k", Wait::Forever);
        assert_eq!(h.line(0), "A k 30 0 #1");

        // That node restarts, and the immediate reconnect fails.
        h.advance(SECOND);
        h.disconnect(0);
        h.refuse(0);

        // The call must last until the node is dialed again, while the others stay down.
        let deadline = h.now + LATEST_RECONNECT;
        while !h.sockets.contains_key(&0) {
            assert!(h.now < deadline, "no reconnect with seed {seed}");
            h.advance(POLL_INTERVAL);
            for slot in [1, 2] {
                if h.sockets.contains_key(&slot) {
                    h.refuse(slot);
                }
            }
            assert_eq!(h.result(call), None, "seed {seed}");
        }

        h.accept(0);
        assert_eq!(h.line(0), "A k 30 0 #1.1");
    }
}
