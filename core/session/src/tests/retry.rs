//! Which failures of an acquire are retried, and for how long (Clients 5).

use super::*;

#[test]
fn disconnect_retries_on_next_connection() {
    let mut h = Harness::impatient(&["a:1", "b:1", "c:1"]);
    let call = h.acquire("k", wait_ms(5000));
    assert_eq!(h.line(1), "A k 30 5 #1");

    // Each retry asks only for the rest of the wait. Without `retry_for`, the call tries each
    // connection once.
    h.advance(1500 * MS);
    h.disconnect(1);
    assert_eq!(h.line(2), "A k 30 3.5 #1.1", "remaining wait");
    h.disconnect(2);
    assert_eq!(h.line(0), "A k 30 3.5 #1.2");
    h.disconnect(0);

    assert_eq!(
        h.error(call),
        ErrorKind::ConnectionFailed,
        "attempts exhausted"
    );
}

#[test]
fn only_unavailable_is_retried() {
    let mut h = Harness::impatient(&["a:1", "b:1"]);
    let call = h.acquire("k", Wait::Forever);

    // Without `retry_for`, the call tries each connection once.
    let line = h.line(1);
    h.reply(
        1,
        &format!("E A k unavailable {} no node is active", tag(&line)),
    );
    assert_eq!(h.line(0), "A k 30 0 #1", "same attempt number");
    h.reply(0, "E A k unavailable #1 no node is active");
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);

    // Other errors end the call at once.
    for code in ["denied", "busy", "internal", "quota"] {
        let call = h.acquire("k", Wait::Forever);
        let (slot, line) = h.all_lines().pop().expect("sent");
        h.reply(slot, &format!("E A k {code} {} because", tag(&line)));
        let kind = ErrorKind::Refused {
            code: ErrorCode::parse(code).unwrap_or(ErrorCode::Unknown),
        };
        assert_eq!(h.error(call), kind);
    }

    // So do the errors about an argument, which have a kind of their own.
    for code in ["lease", "wait", "key"] {
        let call = h.acquire("k", Wait::Forever);
        let (slot, line) = h.all_lines().pop().expect("sent");
        h.reply(slot, &format!("E A k {code} {} because", tag(&line)));
        assert_eq!(h.error(call), ErrorKind::InvalidArgument);
    }
}

#[test]
fn retry_for_extends_attempts() {
    let mut h = Harness::with(&["a:1"], |config| {
        config.retry_for = Duration::from_secs(10)
    });
    h.accept_all();
    let call = h.acquire("k", Wait::Forever);

    let begin = h.now;
    let mut attempts = 0;
    while h.now < begin + 10 * SECOND - MS {
        for (slot, line) in h.all_lines() {
            if line.starts_with('A') {
                attempts += 1;
                h.reply(slot, &format!("E A k unavailable {} none", tag(&line)));
            } else {
                h.reply(slot, &line);
            }
        }
        assert_eq!(h.result(call), None);
        h.advance(MS);
    }
    // The backoff soon reaches `MAX_BACKOFF`, which allows 50 attempts in 10 s.
    assert!((50..200).contains(&attempts), "{attempts} attempts");

    // The first failure after `retry_for` is final.
    h.advance(MAX_BACKOFF);
    let (slot, line) = h.all_lines().remove(0);
    h.reply(slot, &format!("E A k unavailable {} none", tag(&line)));
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

/// Ends each attempt of a waiting call with `fail` after a second, in which the ping that follows
/// it is answered. Returns how long the call lasts, unless that exceeds a minute.
fn endure(mut h: Harness, mut fail: impl FnMut(&mut Harness, PoolSlot, &str)) -> Option<Micros> {
    let call = h.acquire("k", Wait::Forever);
    let began = h.now;
    while h.now < began + 60 * SECOND {
        h.advance(200 * MS);
        let (pings, requests): (Vec<_>, _) = h
            .all_lines()
            .into_iter()
            .partition(|(_, line)| line.starts_with('P'));
        for (slot, ping) in pings {
            h.reply(slot, &ping);
        }

        h.advance(800 * MS);
        for (slot, request) in requests {
            fail(&mut h, slot, &request);
        }

        if let Some(result) = h.result(call) {
            assert_eq!(
                *result.expect_err("failed").kind(),
                ErrorKind::ConnectionFailed
            );
            return Some(h.now - began);
        }
    }
    None
}

/// Every attempt fails, but each was accepted first, so `retry_for` keeps starting anew.
#[test]
fn pong_from_active_node_ends_outage() {
    for h in [Harness::connected(&["a:1"]), Harness::impatient(&["a:1"])] {
        let lasted = endure(h, |h, slot, _| {
            h.disconnect(slot);
            h.accept_all();
        });
        assert_eq!(lasted, None);
    }
}

#[test]
fn pong_from_other_node_does_not_end_outage() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    // Both nodes are standbys, and the active node never answers.
    h.accept_as(0, "standby", "x:1", "-");
    h.accept_as(1, "standby", "x:1", "-");

    let lasted = endure(h, |h, slot, _| {
        h.disconnect(slot);
        h.accept_as(slot, "standby", "x:1", "-");
    });
    // The outage starts after a second. A disconnect counts from the time of its request, so the
    // call gets one more attempt after `retry_for`.
    assert_eq!(lasted, Some(SECOND + RETRY_FOR + SECOND));

    // This node was active at the handshake, and has lost its quorum since.
    let mut h = Harness::with(&["a:1"], |config| {
        config.follow_redirects = FollowRedirects::Listed
    });
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "active", "a:1", "a:1,b:1");

    let lasted = endure(h, |h, slot, request| {
        h.reply(slot, &format!("E A k unavailable {} none", tag(request)));
    });
    assert_eq!(lasted, Some(SECOND + RETRY_FOR));
}

#[test]
fn slowly_detected_failure_is_not_final() {
    let mut h = Harness::with(&["a:1"], |config| config.retry_for = Duration::from_secs(1));
    h.accept_all();
    let call = h.acquire("k", Wait::Forever);
    h.disconnect(1);
    h.accept(1);
    // The other connection is half-open, which takes longer than `retry_for` to detect.
    h.advance(STALL_AFTER - 100 * MS);
    h.disconnect(0);
    h.advance(BACKOFF_STEP);

    assert_eq!(h.result(call), None);
    assert!(h.lines(1).contains(&"A k 30 0 #1.2".to_owned()));
}

#[test]
fn revocation_fails_a_call_only_if_new_connections_are_rejected() {
    for rotated in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);

        // The server revokes the old secret, which closes both connections.
        h.session.set_secret(b"new");
        for slot in [0, 1] {
            h.reply(slot, "E ? - auth credentials revoked");
        }
        assert_eq!(h.result(call), None);

        if rotated {
            assert!(h.accept(0).contains(" auth=new"));
            h.advance(SECOND / 2);
            assert!(h.lines(0).iter().any(|line| line.starts_with("A k ")));
        } else {
            for slot in [0, 1] {
                h.connect(slot);
                h.reply(slot, "E H - auth wrong secret");
            }
            h.advance(SECOND / 2);
            let code = ErrorCode::Auth;
            assert_eq!(h.error(call), ErrorKind::Refused { code });
        }
    }
}
