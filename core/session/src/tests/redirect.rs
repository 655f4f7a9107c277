//! Redirects (`M`): following them, and giving up if they lead to no active node.

use super::failover::cluster;
use super::*;

/// The transmissions of one attempt: the request, and the eight redirects that it may follow.
const SENDS_PER_ATTEMPT: usize = 1 + 8;
/// Bounds the loops that wait for a call to fail. Every call here fails long before.
const TIME_LIMIT: Micros = 10 * SECOND;

#[test]
fn redirect_is_followed_and_remembered() {
    let mut h = cluster();
    let call = h.acquire("k", wait_ms(5000));
    assert_eq!(h.line(1), "A k 30 5 #1");

    h.advance(100 * MS);
    h.reply(1, "M A k a:1 #1");
    assert_eq!(h.line(0), "A k 30 4.9 #1");
    h.reply(0, "A k 100 #1");
    h.grant(call);

    // Later calls go straight to the active node, even when it would be another connection's turn.
    for _ in 0..2 * h.sockets.len() {
        h.acquire("x", Wait::Forever);
        h.line(0);
    }
}

#[test]
fn redirect_opens_new_connection() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", wait_ms(5000));
    let (slot, _) = h.all_lines().pop().expect("sent");

    h.reply(slot, "M A k z:9 #1");
    assert_eq!(h.sockets[&2].address, "z:9");
    h.advance(50 * MS);
    h.accept(2);
    assert_eq!(h.line(2), "A k 30 4.95 #1");

    h.reply(2, "A k 100 #1");
    h.grant(call);
}

/// The node was active, so it may have passed the request on to its successor before the redirect.
#[test]
fn acquire_that_ends_after_a_redirect_is_cancelled() {
    const WAIT_MS: u64 = 100;

    for is_cancelled in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait_ms(WAIT_MS));
        let (slot, _) = h.all_lines().pop().expect("sent");
        h.reply(slot, "M A k z:9 #1");

        // The call ends while the client is still dialing `z:9`.
        if is_cancelled {
            h.cancel(call);
            assert_eq!(h.error(call), ErrorKind::Cancelled);
        } else {
            h.advance_alive(WAIT_MS * MS + REPLY_GRACE);
            assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
        }

        h.accept(2);
        assert_eq!(h.line(2), "C k #1.1");
    }
}

#[test]
fn only_requests_that_the_active_node_had_need_a_cancel() {
    let mut h = Harness::connected(&["a:1"]);
    let early = ["k", "l"].map(|key| h.acquire(key, Wait::Forever));

    let redirect = |h: &mut Harness| {
        for (slot, line) in h.all_lines() {
            h.reply(
                slot,
                &format!("M {} z:9 {}", opcode_and_key(&line), tag(&line)),
            );
        }
    };

    // The early calls reach a node that was active, which redirects them to an unreachable one.
    redirect(&mut h);
    h.refuse(2);

    let late = h.acquire("m", Wait::Forever);
    // The late call tries both connections, and neither leads to the active node any more.
    redirect(&mut h);
    redirect(&mut h);
    assert_eq!(h.all_lines(), []);

    // The late call just ends, which leaves the two early ones in flight.
    h.cancel(late);
    assert_eq!(h.session.in_flight(), early.len());

    for call in early {
        h.cancel(call);
    }
    assert_eq!(
        h.session.in_flight(),
        early.len(),
        "each has become a cancel"
    );
}

#[test]
fn result_after_a_redirect_needs_no_cancel() {
    let mut h = cluster();
    h.acquire("k", Wait::No);
    h.line(1);
    h.reply(1, "M A k a:1 #1");
    h.line(0);
    h.reply(0, "T k #1");
    assert_eq!(h.session.in_flight(), 0);
}

#[test]
fn advertised_address_reuses_connection() {
    let mut h = Harness::new(&["localhost:1"]);
    h.accept_as(0, "standby", "-", "10.0.0.1:1");

    // The node behind the second connection to `localhost:1` advertises another address.
    h.connect(1);
    h.reply(
        1,
        "H 1 role=active node=10.0.0.1:1 active=10.0.0.1:1 peers=10.0.0.1:1 server=0",
    );

    // A redirect to that address needs no dial.
    h.acquire("k", Wait::Forever);
    let (slot, line) = h.all_lines().pop().expect("sent");
    h.reply(slot, &format!("M A k 10.0.0.1:1 {}", tag(&line)));
    assert_eq!(h.sockets.len(), 2, "no third connection to the same node");
    assert_eq!(h.line(1), line);
}

#[test]
fn listed_mode_ignores_unlisted_redirect() {
    let mut h = Harness::with(&["a:1", "b:1"], |config| {
        config.retry_for = Duration::ZERO;
        config.follow_redirects = FollowRedirects::Listed
    });
    h.accept_all();

    let call = h.acquire("k", Wait::Forever);
    let begin = h.now;
    let mut sends = 0;
    while !h.results.contains_key(&call) {
        assert!(h.now < begin + TIME_LIMIT, "call did not complete");
        let acquires = h.reply_to_each('A', |tag| format!("M A k z:9 {tag}"));
        sends += acquires.len();
        assert_eq!(h.sockets.len(), 2, "no new connection");
        h.advance(MS);
    }

    let error = h
        .result(call)
        .expect("completed")
        .expect_err("no active node");
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
    assert!(error.to_string().contains("z:9"), "{error}");
    assert_eq!(sends, 2 * SENDS_PER_ATTEMPT, "one attempt per connection");
}

#[test]
fn forbidden_redirect_demotes_sender() {
    let mut h = Harness::with(&["a:1", "b:1"], |config| {
        config.follow_redirects = FollowRedirects::Listed
    });
    h.accept_as(0, "active", "a:1", "a:1");
    h.accept_as(1, "standby", "a:1", "a:1");

    h.acquire("k", Wait::Forever);
    let line = h.line(0);

    // The client may not dial `z:9`, but the redirect shows that `a:1` is no longer active.
    h.reply(0, &format!("M A k z:9 {}", tag(&line)));
    h.advance(BACKOFF_STEP);
    assert!(h.line(1).starts_with('A'), "retried on the other node");
}

#[test]
fn redirect_loop_is_bounded() {
    let mut h = Harness::impatient(&["a:1", "b:1"]);
    let call = h.acquire("k", Wait::Forever);

    // Each node redirects to the other. Time passes only while the client backs off.
    let begin = h.now;
    let mut times = Vec::new();
    while !h.results.contains_key(&call) {
        assert!(h.now < begin + TIME_LIMIT, "call did not complete");

        let lines = h.all_lines();
        match lines.iter().find(|(_, line)| line.starts_with('A')) {
            Some((slot, line)) => {
                times.push((h.now - begin) / MS);
                let other = ["b:1", "a:1"][*slot];
                h.reply(*slot, &format!("M A k {other} {}", tag(line)));
            }
            None => h.advance(MS),
        }
    }
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);

    // Two redirects are followed at once, and then the backoff starts.
    assert_eq!(times[..4], [0, 0, 0, BACKOFF_STEP / MS], "{times:?}");
    assert_eq!(
        times.len(),
        2 * SENDS_PER_ATTEMPT,
        "one attempt per connection"
    );
}

#[test]
fn redirect_to_unreachable_node_backs_off() {
    // Empirical tolerances for a gap, which the loop below measures in steps of 1 ms.
    const EARLY: Micros = 2 * MS;
    const LATE: Micros = 5 * MS;

    // The active node fails with the request.
    let mut h = cluster();
    h.reply(1, "N a:1");
    let call = h.acquire("k", Wait::Forever);
    h.line(0);
    h.disconnect(0);
    h.refuse(0);

    // The standbys keep redirecting to it. Stop shortly before the call would give up.
    let begin = h.now;
    let mut times = Vec::new();
    while h.now < begin + RETRY_FOR - MAX_BACKOFF / 2 {
        let acquires = h.reply_to_each('A', |tag| format!("M A k a:1 {tag}"));
        for line in acquires {
            assert_eq!(line, "A k 30 0 #1.1");
            times.push(h.now - begin);
        }

        h.refuse_all();
        h.advance(MS);
        assert_eq!(h.result(call), None);
    }
    assert_eq!(
        times[..2],
        [0, MS],
        "no delay until every connection was attempted"
    );

    // The later gaps grow from `BACKOFF_STEP` to `MAX_BACKOFF`.
    let gaps = Vec::from_iter(times[1..].windows(2).map(|pair| pair[1] - pair[0]));
    let expected = BACKOFF_STEP - EARLY..=MAX_BACKOFF + LATE;
    assert!(gaps.iter().all(|gap| expected.contains(gap)), "{times:?}");
    let last_gap = *gaps.last().expect("a later retry");
    assert!(last_gap >= MAX_BACKOFF - EARLY, "{times:?}");

    // A standby becomes active, and grants the next retry.
    h.advance(MAX_BACKOFF + LATE);
    let (slot, line) = h.request("A k ");
    h.reply(slot, &format!("A k 100 {}", tag(&line)));
    h.grant(call);
}

#[test]
fn unreachable_redirects_fail_after_retry_for() {
    // An empirical allowance for the steps of the loop below.
    const MARGIN: Micros = 50 * MS;

    let mut h = Harness::connected(&["a:1", "b:1"]);
    h.disconnect(1);
    h.refuse(1);

    // `a:1` redirects every attempt to `b:1`, which refuses every dial.
    let call = h.acquire("k", Wait::Forever);
    let begin = h.now;
    while !h.results.contains_key(&call) {
        assert!(h.now < begin + TIME_LIMIT, "call did not complete");
        h.reply_to_each('A', |tag| format!("M A k b:1 {tag}"));
        h.refuse_all();
        h.advance(MS);
    }

    // The call fails with its first attempt after `retry_for`.
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    let elapsed = h.now - begin;
    assert!((RETRY_FOR..RETRY_FOR + MAX_BACKOFF + MARGIN).contains(&elapsed));
}

/// The old node keeps taking its role back. The call would never end if each of those announcements
/// restarted `retry_for`.
#[test]
fn handoff_to_unreachable_node_fails_despite_preemption() {
    const ANNOUNCEMENT_INTERVAL: Micros = RETRY_FOR * 2 / 3;

    let mut h = Harness::connected(&["a:1", "b:1"]);
    h.disconnect(1);
    h.refuse(1);

    let change = fairlock_protocol::MemberChange::Handoff("b:1".to_owned());
    let call = h.submit(Command::Members(Some(change)));

    // `a:1` redirects the handoff (`G`) to `b:1`, which refuses every dial. The call must end
    // before a `retry_for` that started with the first announcement would.
    let begin = h.now;
    let deadline = begin + ANNOUNCEMENT_INTERVAL + RETRY_FOR;
    let mut announce_at = begin + ANNOUNCEMENT_INTERVAL;
    while !h.results.contains_key(&call) {
        h.reply_to_each('G', |tag| format!("M G - b:1 {tag}"));
        if h.now >= announce_at {
            h.reply(0, "N a:1");
            announce_at += ANNOUNCEMENT_INTERVAL;
        }

        h.refuse_all();
        h.advance(MS);
        assert!(h.now < deadline, "call did not complete");
    }

    let error = h
        .result(call)
        .expect("completed")
        .expect_err("never confirmed");
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
    assert!(h.now >= begin + RETRY_FOR, "{error}");
    assert!(error.to_string().contains("b:1: "), "{error}");
}

#[test]
fn accepted_request_resets_redirect_count() {
    // Far more redirects than a request may follow in a row.
    const REDIRECTS: usize = 5 * SENDS_PER_ATTEMPT;
    // Long enough for a ping, whose pong shows that the node has accepted the request.
    const QUEUED_TIME: Micros = 2 * BUSY_PING_INTERVAL;

    let mut h = Harness::connected(&["a:1", "b:1"]);
    let call = h.acquire("k", Wait::Forever);
    let (mut slot, mut line) = h.request("A k ");

    for _ in 0..REDIRECTS {
        // The retry is immediate, as after a first redirect.
        let other = ["b:1", "a:1"][slot];
        h.reply(slot, &format!("M A k {other} {}", tag(&line)));
        (slot, line) = h.request("A k ");

        h.advance_alive(QUEUED_TIME);
        // Discard any request of this period, so that only a later one counts as the next retry.
        h.all_lines();
        assert_eq!(h.result(call), None);
    }

    h.reply(slot, &format!("A k 100 {}", tag(&line)));
    h.grant(call);
}
