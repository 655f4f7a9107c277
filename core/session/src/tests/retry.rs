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

    // Other errors end the call at once, including `quota`, which the client does not know.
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
    const LONG_RETRY_FOR: Micros = 10 * SECOND;

    let mut h = retrying_for(LONG_RETRY_FOR / MS);
    h.accept_all();
    let call = h.acquire("k", Wait::Forever);

    // The server declines every attempt until just before `retry_for` ends.
    let begin = h.now;
    let mut attempts = 0;
    while h.now < begin + LONG_RETRY_FOR - MS {
        let acquires = h.reply_to_each('A', |tag| format!("E A k unavailable {tag} none"));
        attempts += acquires.len() as u64;
        assert_eq!(h.result(call), None);
        h.advance(MS);
    }

    // The backoff soon reaches `MAX_BACKOFF`. The upper bound is loose, and only rules out a
    // backoff that does not grow.
    let fewest = LONG_RETRY_FOR / MAX_BACKOFF;
    assert!(
        (fewest..4 * fewest).contains(&attempts),
        "{attempts} attempts"
    );

    // The first failure after `retry_for` is final.
    h.advance(MAX_BACKOFF);
    let (slot, line) = h.all_lines().remove(0);
    h.reply(slot, &format!("E A k unavailable {} none", tag(&line)));
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

/// How long `fail_attempts` lets each attempt last.
const ATTEMPT_TIME: Micros = SECOND;

/// Ends each attempt of `call` with `fail` after `ATTEMPT_TIME`, in which the ping that follows it
/// is answered. Stops when the call completes, or has lasted many times `retry_for`. Returns the
/// time that has passed.
fn fail_attempts(
    h: &mut Harness,
    call: CallId,
    fail: impl Fn(&mut Harness, PoolSlot, &str),
) -> Micros {
    // Long enough for the backoff of a retry to end.
    const SEND_TIME: Micros = MAX_BACKOFF;
    const TIME_LIMIT: Micros = 20 * RETRY_FOR;

    let began = h.now;
    while !h.results.contains_key(&call) && h.now < began + TIME_LIMIT {
        h.advance(SEND_TIME);
        let mut requests = Vec::new();
        for (slot, line) in h.all_lines() {
            if line.starts_with('P') {
                h.reply(slot, &line);
            } else {
                requests.push((slot, line));
            }
        }

        h.advance(ATTEMPT_TIME - SEND_TIME);
        for (slot, request) in requests {
            fail(h, slot, &request);
        }
    }
    h.now - began
}

/// Every attempt fails, but each was accepted first, so `retry_for` keeps starting anew.
#[test]
fn pong_from_active_node_ends_outage() {
    for mut h in [Harness::connected(&["a:1"]), Harness::impatient(&["a:1"])] {
        let call = h.acquire("k", Wait::Forever);
        fail_attempts(&mut h, call, |h, slot, _| {
            h.disconnect(slot);
            h.accept_all();
        });
        assert_eq!(h.result(call), None);
    }
}

#[test]
fn pong_from_other_node_does_not_end_outage() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    // Both nodes are standbys, and the active node never answers.
    h.accept_as(0, "standby", "x:1", "-");
    h.accept_as(1, "standby", "x:1", "-");

    let call = h.acquire("k", Wait::Forever);
    let lasted = fail_attempts(&mut h, call, |h, slot, _| {
        h.disconnect(slot);
        h.accept_as(slot, "standby", "x:1", "-");
    });
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    // The outage starts when the first attempt fails. A disconnect counts from the time of its
    // request, so the call gets one more attempt after `retry_for`.
    assert_eq!(lasted, ATTEMPT_TIME + RETRY_FOR + ATTEMPT_TIME);

    // This node was active at the handshake, and has lost its quorum since.
    let mut h = Harness::with(&["a:1"], |config| {
        config.follow_redirects = FollowRedirects::Listed
    });
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "active", "a:1", "a:1,b:1");

    let call = h.acquire("k", Wait::Forever);
    let lasted = fail_attempts(&mut h, call, |h, slot, request| {
        h.reply(slot, &format!("E A k unavailable {} none", tag(request)));
    });
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    assert_eq!(lasted, ATTEMPT_TIME + RETRY_FOR);
}

#[test]
fn slowly_detected_failure_is_not_final() {
    const SHORT_RETRY_FOR: Micros = SECOND;
    // Longer than `SHORT_RETRY_FOR`, but too short for the connection to stall.
    const DETECTION_TIME: Micros = STALL_AFTER - 100 * MS;

    let mut h = retrying_for(SHORT_RETRY_FOR / MS);
    h.accept_all();
    let call = h.acquire("k", Wait::Forever);

    // The first connection breaks and returns. Meanwhile, the request has moved to the second.
    h.disconnect(1);
    h.accept(1);

    // That one is half-open, and the client notices only well after `retry_for` has ended.
    h.advance(DETECTION_TIME);
    h.disconnect(0);
    h.advance(BACKOFF_STEP);

    // The call gets another attempt.
    assert_eq!(h.result(call), None);
    assert!(h.lines(1).contains(&"A k 30 0 #1.2".to_owned()));
}

#[test]
fn revocation_fails_a_call_only_if_new_connections_are_rejected() {
    for accepts_new_secret in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);

        // The server revokes the old secret, which closes both connections.
        h.session.set_secret(b"new");
        for slot in [0, 1] {
            h.reply(slot, "E ? - auth credentials revoked");
        }
        assert_eq!(h.result(call), None);

        // The client redials with the new secret. The call continues when its backoff has ended.
        if accepts_new_secret {
            let hello = h.accept(0);
            assert!(hello.contains(" auth=new"), "{hello}");
            h.advance(MAX_BACKOFF);
            assert!(h.lines(0).iter().any(|line| line.starts_with("A k ")));
        } else {
            for slot in [0, 1] {
                h.connect(slot);
                h.reply(slot, "E H - auth wrong secret");
            }
            h.advance(MAX_BACKOFF);
            let code = ErrorCode::Auth;
            assert_eq!(h.error(call), ErrorKind::Refused { code });
        }
    }
}
