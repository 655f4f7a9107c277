//! Acquiring: retries, timeouts and cancellation.

use super::*;

#[test]
fn replies_are_matched_by_tag() {
    let mut h = Harness::connected(&["a:1", "b:1"]);
    let first = h.acquire("k", wait_ms(5000));
    h.acquire("other", wait_ms(5000));
    let second = h.acquire("k", wait_ms(1000));
    let lines = h.all_lines();
    assert_eq!(
        lines,
        [
            (0, "A other 30 5 #2".to_owned()),
            (1, "A k 30 5 #1".to_owned()),
            (1, "A k 30 1 #3".to_owned()),
        ]
    );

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

    // Nothing is left to retry or to cancel.
    h.advance(20 * SECOND);
    let all = h.all_lines();
    assert!(all.iter().all(|(_, line)| line.starts_with('P')), "{all:?}");
}

#[test]
fn disconnect_retries_on_next_connection() {
    let mut h = Harness::impatient(&["a:1", "b:1", "c:1"]);
    let call = h.acquire("k", wait_ms(5000));
    assert_eq!(h.line(1), "A k 30 5 #1");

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
fn error_lists_each_address() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept(0);
    h.refuse(1);
    let call = h.acquire("k", wait_ms(20_000));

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

    // The last error of `a:1` is either the reset or a refusal.
    let text = error.to_string();
    assert!(text.contains("a:1: connection re"), "{text}");
    assert!(text.contains("b:1: connection refused"), "{text}");
}

#[test]
fn only_unavailable_is_retried() {
    let mut h = Harness::impatient(&["a:1", "b:1"]);
    let call = h.acquire("k", Wait::Forever);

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

    for code in ["lease", "wait", "key"] {
        let call = h.acquire("k", Wait::Forever);
        let (slot, line) = h.all_lines().pop().expect("sent");
        h.reply(slot, &format!("E A k {code} {} because", tag(&line)));
        assert_eq!(h.error(call), ErrorKind::InvalidArgument);
    }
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
fn waits_for_connection() {
    let mut h = Harness::with(&["a:1"], |config| config.retry_for = Duration::from_secs(5));
    let call = h.acquire("k", wait_ms(10_000));
    h.refuse(0);
    h.refuse(1);

    // This leaves 6.7 s of the wait, and is within `retry_for`.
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
    let mut h = Harness::with(&["a:1"], |config| config.retry_for = Duration::ZERO);
    // Failures from before a call do not count for it.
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

    h.advance(500 * MS - 1);
    assert_eq!(h.result(call), None);

    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    assert!(h.session.cx.router.is_empty());
}

#[test]
fn remaining_wait_is_rounded_up() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.acquire("k", wait_ms(10));
    assert_eq!(h.line(0), "A k 30 0.01 #1");

    // 1.7 ms of the wait are left.
    h.advance(8 * MS + 300);
    h.disconnect(0);
    assert_eq!(h.line(1), "A k 30 0.002 #1.1");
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
fn revocation_fails_a_call_only_if_new_connections_are_rejected() {
    for rotated in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);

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

#[test]
fn local_timeout_cancels_request() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(500));
    let (slot, line) = h.all_lines().pop().expect("sent");
    assert_eq!(line, "A k 30 0.5 #1");

    h.advance_alive(500 * MS + REPLY_GRACE - 1);
    assert_eq!(h.result(call), None);
    h.advance(1);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    let cancels = h.all_lines();
    assert_eq!(cancels.len(), 1);
    assert_eq!(cancels[0].1, "C k #1.1");

    // The cancel is retransmitted until it is answered.
    h.advance(RETRANSMIT_INTERVAL);
    let (other, line) = h.all_lines().pop().expect("a retransmission");
    assert_eq!(line, "C k #1.1");
    assert_ne!(other, cancels[0].0, "over another connection");
    h.reply(other, "C k none #1.1");
    h.advance(4 * SECOND);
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

/// A wait of `0` would be unlimited.
#[test]
fn remaining_wait_is_never_zero() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(500));
    let (slot, _) = h.all_lines().pop().expect("sent");

    // The wait is over, but the client still tries to get a reply.
    h.advance(600 * MS);
    h.disconnect(slot);
    assert_eq!(h.line(1 - slot), "A k 30 0.001 #1.1");
    h.reply(1 - slot, "T k #1.1");
    assert_eq!(h.error(call), ErrorKind::WaitTimeout);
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

    h.advance(4 * SECOND);
    assert!(h.all_lines().is_empty());
    assert!(h.session.cx.router.is_empty());
}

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
    let mut h = Harness::connected(&["a:1"]);
    // Both kinds of wait meet each of three endings: a timeout, a cancel and a refusal.
    for round in 0..10_000 {
        let wait = if round % 2 == 0 {
            Wait::No
        } else {
            wait_ms(50)
        };
        let call = h.acquire("k", wait);
        let (slot, line) = h.all_lines().pop().expect("sent");
        match round % 3 {
            0 => h.reply(slot, &format!("T k {}", tag(&line))),
            1 => {
                h.cancel(call);
                let cancel = h.line(slot);
                h.reply(slot, &format!("C k ok {}", tag(&cancel)));
            }
            _ => h.reply(slot, &format!("E A k busy {} full", tag(&line))),
        }
        assert!(h.result(call).is_some());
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
    for _ in 0..1000 {
        let call = h.acquire("k", Wait::Forever);
        h.cancel(call);
        assert!(h.result(call).is_some());
    }
    assert!(h.session.cx.scheduler.awaiting_connection().is_empty());
}

#[test]
fn timeout_message_names_key_and_wait() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("my job", wait_ms(300));
    h.reply(1, "T my%20job #1");

    let error = h.result(call).expect("completed").expect_err("timed out");
    assert_eq!(
        error.to_string(),
        r#"timed out after 0.3s waiting for lock "my job""#
    );
}

#[test]
fn full_server_is_retried() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);
    let began = h.now;

    while !h.results.contains_key(&call) {
        for slot in h.slots() {
            h.connect(slot);
            h.reply(slot, "E ? - busy max_connections reached");
        }
        h.advance(10 * MS);
    }

    let code = ErrorCode::Busy;
    assert_eq!(h.error(call), ErrorKind::Refused { code });
    assert!(h.now >= began + RETRY_FOR);
}

#[test]
fn wait_that_ends_without_active_node_is_no_timeout() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");

    let call = h.acquire("k", wait_ms(2000));
    h.disconnect(0);

    h.advance_alive(2 * SECOND);
    h.reply(1, "E A k unavailable #1.1 no quorum");
    h.advance(0);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

#[test]
fn timeout_message_describes_holder() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(300));
    let (slot, _) = h.all_lines().pop().expect("sent");
    h.reply(
        slot,
        "T k position=2 token=7 remaining=4 waiters=1 name=w%0A7 address=b:1 holders=3 age=12.34 user=app state=released #1",
    );

    assert_eq!(
        h.result(call).unwrap().unwrap_err().to_string(),
        "timed out after 0.3s waiting for lock \"k\" at position 2, held by \"w\\n7\" (user app) at \
         b:1 for 12.3s (released; its minimum hold time ends in 4.0s), and by 2 more"
    );
}

/// Processes that are restored from one memory snapshot have the same client ID.
#[test]
fn clones_of_a_session_use_different_tags() {
    let tags = [0, 1 << 40, u64::MAX].map(|entropy| {
        let mut h = Harness::connected(&["a:1"]);
        h.session.reseed_tags(entropy);
        h.acquire("k", Wait::Forever);
        let (slot, _) = h.all_lines().pop().expect("an acquire");
        h.disconnect(slot);
        let (_, retry) = h.all_lines().pop().expect("a retry");
        tag(&retry).to_owned()
    });
    // The first tag is a quarter of the entropy, plus one.
    assert_eq!(tags, ["#1.1", "#274877906945.1", "#4611686018427387904.1"]);
}

#[test]
fn error_names_retry_for_if_it_cut_the_wait_short() {
    for (wait, is_named) in [
        (Wait::Forever, true),
        (wait_ms(60_000), true),
        (wait_ms(1_000), false),
        (Wait::No, false),
    ] {
        let mut h = Harness::new(&["a:1"]);
        let call = h.acquire("k", wait);

        // Refuse every dial for 5 s, which is longer than `retry_for`.
        for _ in 0..100 {
            for slot in h.slots() {
                h.refuse(slot);
            }
            h.advance(50 * MS);
        }

        let error = h.result(call).expect("a result").expect_err("no server");
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(error.to_string().contains("retry_for"), is_named, "{error}");
    }
}
