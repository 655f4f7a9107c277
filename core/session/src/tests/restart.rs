//! Calls whose server restarts, pauses or crashes.

use super::*;

impl Harness {
    fn disconnect_all(&mut self) {
        // The request is on connection 1 and is retried on 0 before that breaks too.
        for slot in [1, 0] {
            self.disconnect(slot);
        }
    }

    /// Accepts the next connection attempt and returns the request sent on it.
    fn line_after_reconnect(&mut self) -> (PoolSlot, String) {
        let from = self.now;
        self.advance(BACKOFF_STEP);
        while self.sockets.is_empty() {
            assert!(self.now < from + 4 * SECOND, "no reconnect");
            self.advance(10 * MS);
        }

        let slot = *self.sockets.keys().next().expect("a connection");
        self.accept(slot);
        (slot, self.line(slot))
    }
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

    for stop in [Stop::Crash, Stop::LastHandshake, Stop::RejectWaiters] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait_ms(20_000));
        h.advance(SECOND);

        if stop == Stop::RejectWaiters {
            // A graceful shutdown rejects waiters before it closes the connections.
            while let Some((slot, line)) = h.all_lines().pop() {
                let refusal = format!("E A k unavailable {} this node is stopping", tag(&line));
                h.reply(slot, &refusal);
            }
        }

        // The request is retried on the second connection before that breaks too.
        h.disconnect(1);
        h.disconnect(0);
        if stop == Stop::LastHandshake {
            h.accept_as(0, "leaving", "-", "a:1");
            h.advance(MS);
            h.disconnect(0);
        }

        let broken = h.now;
        for slot in [0, 1] {
            if h.sockets.contains_key(&slot) {
                h.refuse(slot);
            }
        }
        while h.sockets.is_empty() {
            assert!(h.now < broken + 4 * SECOND, "no reconnect");
            assert_eq!(h.result(call), None, "{stop:?}");
            h.advance(10 * MS);
        }

        let slot = *h.sockets.keys().next().expect("a connection");
        h.accept(slot);
        let line = h.line(slot);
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
    // In both cases, the restarts together last much longer than `retry_for`.
    for (restarts, uptime, greets_while_stopping) in [(20, SECOND, false), (5, 8 * SECOND, true)] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);

        for restart in 0..restarts {
            // The server is up, and the request waits in its queue.
            let mut queued_on = 0;
            let until = h.now + uptime;
            while h.now < until {
                h.accept_all();
                for (slot, line) in h.all_lines() {
                    if line.starts_with('P') {
                        h.reply(slot, &line);
                    } else {
                        queued_on = slot;
                    }
                }
                h.advance(100 * MS);
            }

            h.disconnect(queued_on);
            if greets_while_stopping {
                h.accept(queued_on);
            }
            for slot in [1 - queued_on, queued_on] {
                if h.sockets.contains_key(&slot) {
                    h.disconnect(slot);
                }
            }

            h.refuse_all();
            assert_eq!(h.result(call), None, "restart {restart} of {restarts}");
        }
    }
}

#[test]
fn call_fails_if_server_stays_down() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    h.disconnect(1);
    h.disconnect(0);
    let broken = h.now;
    let error = loop {
        for slot in [0, 1] {
            if h.sockets.contains_key(&slot) {
                h.refuse(slot);
            }
        }
        if let Some(result) = h.result(call) {
            break result.expect_err("never granted");
        }
        assert!(h.now < broken + 7 * SECOND, "call did not complete");
        h.advance(10 * MS);
    };

    assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
    assert!(h.now >= broken + RETRY_FOR);
    assert!(error.to_string().contains("connection refused"), "{error}");
}

/// A handshake alone does not end an outage, or the call would wait for as long as the loop lasts.
#[test]
fn call_fails_during_crash_loop() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    let began = h.now;
    let mut down_until = began;
    let error = loop {
        if let Some(result) = h.result(call) {
            break result.expect_err("never granted");
        }
        assert!(h.now < began + 20 * SECOND, "call did not complete");

        // The server crashes 100 ms after each handshake, and restarts 500 ms later.
        for slot in [0, 1] {
            match h.sockets.get(&slot) {
                Some(socket) if socket.connected => {
                    h.disconnect(slot);
                    down_until = h.now + 500 * MS;
                }
                Some(_) if h.now < down_until => h.refuse(slot),
                Some(_) => {
                    h.accept(slot);
                }
                None => {}
            }
        }
        h.advance(100 * MS);
    };

    assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
    assert!(h.now >= began + RETRY_FOR);
}

#[test]
fn campaign_outlasts_outage() {
    let Command::Acquire { key, options } = acquire("k", 30_000, Wait::Forever) else {
        unreachable!()
    };
    let mut h = Harness::connected(&["a:1"]);
    let call = h.submit(Command::Campaign { key, options });

    // The outage lasts for a minute.
    h.disconnect_all();
    for _ in 0..600 {
        h.refuse_all();
        h.advance(100 * MS);
    }
    h.refuse_all();

    let outages = h.logs.iter().filter(|record| record.event == "outage");
    assert_eq!(outages.count(), 1);

    let (slot, line) = h.line_after_reconnect();
    h.reply(slot, &format!("A k 7 {}", tag(&line)));
    assert_eq!(h.grant(call).token, token(7));
}

#[test]
fn wait_expiring_in_outage_is_connection_error() {
    // The server is down.
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(2000));
    h.advance(SECOND);
    h.disconnect_all();
    h.refuse_all();

    h.advance(SECOND - 1);
    assert_eq!(h.result(call), None);
    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);

    // The server declines every attempt.
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(100));

    for _ in 0..150 {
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
    let mut h = Harness::with(&["a:1"], |config| config.retry_for = Duration::from_secs(1));
    h.accept_all();
    let call = h.acquire("k", Wait::Forever);

    h.disconnect_all();
    h.advance(SECOND - 1);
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

        h.disconnect_all();
        h.refuse_all();

        let (slot, line) = h.line_after_reconnect();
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

        h.disconnect_all();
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

        h.reply(1, "C k ok #1.2");
        h.advance(4 * SECOND);
        assert!(h.session.cx.router.is_empty());
        assert_eq!(h.session.in_flight(), 0);
    }
}

#[test]
fn call_survives_restart_of_last_node() {
    for seed in 0..10 {
        let mut h = Harness::with(&["a:1", "b:1", "c:1"], |config| config.seed = seed);
        h.accept(0);
        h.refuse_all();
        let call = h.acquire("k", Wait::Forever);
        assert_eq!(h.line(0), "A k 30 0 #1");

        h.advance(SECOND);
        h.disconnect(0);
        // The immediate reconnect fails.
        h.refuse(0);
        while !h.sockets.contains_key(&0) {
            h.advance(10 * MS);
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
