//! Frozen servers, silent connections and unanswered dials.

use super::*;

fn retrying_for(millis: u64) -> Harness {
    let retry_for = Duration::from_millis(millis);
    Harness::with(&["a:1"], |config| config.retry_for = retry_for)
}

/// Runs until a call completes, and returns its error and how long that took.
fn failure(h: &mut Harness, call: CallId) -> (Error, Micros) {
    let start = h.now;
    loop {
        if let Some(result) = h.result(call) {
            return (result.expect_err("no reply"), h.now - start);
        }
        assert!(h.now < start + 60 * SECOND, "the call never ends");
        h.advance(MS);
    }
}

#[test]
fn frozen_server_is_not_contention() {
    for wait in [1, 500, 2000, 5000, 20_000] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait_ms(wait));
        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed, "{wait}");
        assert!(elapsed <= (wait * MS).min(5 * SECOND) + SECOND, "{elapsed}");
    }
}

#[test]
fn waiter_outlasts_pause_of_server() {
    // The pause starts anywhere between two pings.
    for queued_for in (0..2000).step_by(100) {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);
        h.advance_alive(queued_for * MS);
        h.advance(3500 * MS);
        h.accept_all();
        h.advance(20 * MS);
        assert_eq!(h.result(call), None);
        // The same tag number resumes the same position.
        let lines = h.all_lines();
        let is_retry = |(_, line): &(_, String)| line.starts_with("A k 30 0 #1.");
        assert!(lines.iter().any(is_retry), "{lines:?}");
    }
}

#[test]
fn waiter_outlasts_own_pause() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    h.all_lines();
    h.now += 3500 * MS;
    h.advance_alive(3 * SECOND);
    assert_eq!((h.resets, h.all_lines()), (0, vec![]));
}

#[test]
fn retry_for_bounds_try_after_one_attempt_per_connection() {
    for (retry_for, limit) in [(0, 1600), (500, 1600), (2000, 3000), (3000, 3000)] {
        let mut h = retrying_for(retry_for);
        h.accept_all();
        let start = h.now;
        let call = h.acquire("k", Wait::No);
        let mut attempts = Vec::new();
        while !h.results.contains_key(&call) && h.now < start + limit * MS {
            attempts.extend(h.all_lines());
            h.advance(MS);
        }
        assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
        assert!(h.now >= start + retry_for * MS);
        attempts.retain(|(_, line)| line.starts_with('A'));
        let slots: Vec<_> = attempts.iter().map(|(slot, _)| *slot).collect();
        assert_eq!(slots, [1, 0], "{retry_for}");
    }
}

#[test]
fn try_waits_for_slow_server_that_answers_pings() {
    let mut h = Harness::impatient(&["a:1"]);
    let call = h.acquire("k", Wait::No);
    h.advance_alive(5 * SECOND);
    h.reply(1, "A k 100 #1");
    h.grant(call);
}

#[test]
fn silent_dial_is_repeated_while_slow_handshake_continues() {
    for (slot, wait) in [(0, Wait::No), (1, Wait::No), (1, Wait::Forever)] {
        let mut h = retrying_for(0);
        let (start, first) = (h.now, h.sockets[&0].id);
        let call = h.acquire("k", wait);
        h.advance(SECOND);
        assert_eq!(h.dials[2..], [(start + SECOND, 1)]);
        h.advance(SECOND);
        assert_eq!(h.sockets[&0].id, first);
        h.accept(slot);
        let line = h.line(slot);
        h.reply(slot, &format!("A k 100 {}", tag(&line)));
        h.grant(call);
    }
}

#[test]
fn silent_dial_does_not_use_up_retry_for_of_waiter() {
    for (wait, expected) in [(Wait::No, 3 * SECOND), (wait_ms(20_000), 6 * SECOND)] {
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
    h.advance(100 * MS);
    h.refuse(0);
    h.refuse(1);
    assert_eq!(failure(&mut h, call).1, 400 * MS);
}

#[test]
fn shortest_wait_on_new_client_gets_free_key() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", wait_ms(1));
    h.advance(50 * MS);
    h.accept_as(0, "standby", "b:1", "a:1,b:1");
    assert_eq!(h.line(0), "A k 30 0.001 #1");
    h.reply(0, "M A k b:1 #1");
    h.advance(50 * MS);
    h.accept(2);
    assert_eq!(h.line(2), "A k 30 0.001 #1");
    h.reply(2, "A k 100 #1");
    h.grant(call);
}

#[test]
fn outage_is_reported_only_when_known() {
    let mut h = Harness::new(&["a:1"]);
    assert_eq!(h.session.outage(), None, "the dials have just started");
    h.refuse(0);
    assert_eq!(h.session.outage(), None);
    h.accept_as(1, "standby", "b:1", "a:1");
    h.disconnect(1);
    let outage = h.session.outage().expect("both connections have failed");
    assert_eq!(outage.kind(), &ErrorKind::ConnectionFailed);

    let mut h = Harness::connected(&["a:1"]);
    h.disconnect(0);
    assert_eq!(h.session.outage(), None, "the other connection is healthy");
}

#[test]
fn outage_lasts_from_detection_until_active_node_answers() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    h.advance(2 * SECOND - 1);
    assert_eq!(h.session.outage(), None);
    h.advance(1);
    assert!(h.session.outage().is_some());
    h.advance_alive(MS);
    assert_eq!(h.session.outage(), None);
}

#[test]
fn lease_shorter_than_round_trip_is_named() {
    for wait in [Wait::No, wait_ms(100), Wait::Forever] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(acquire("k", 2, wait));
        for token in 100..2000 {
            let lines = h.all_lines();
            h.advance(5 * MS);
            for (slot, line) in lines {
                let reply = match &line[..1] {
                    "A" => format!("A k {token} {}", tag(&line)),
                    "P" => line,
                    opcode => format!("{opcode} k stale {}", tag(&line)),
                };
                h.reply(slot, &reply);
            }
        }
        let (error, _) = failure(&mut h, call);
        assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error}");
        assert!(error.to_string().contains("lease of 0.002s"), "{error}");
    }
}
