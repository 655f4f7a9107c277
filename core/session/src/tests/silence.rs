//! How and when a call fails if its server is frozen: the connections stay open, but are silent.

use super::*;

/// `WaitTimeout` would tell the caller that someone else holds the key.
#[test]
fn frozen_server_is_not_contention() {
    // The waits, in ms, end before the connection stalls, around that time, and after it is closed.
    for wait in [1, 500, 2000, 5000, 20_000] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait_ms(wait));

        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed, "{wait}");

        // The call ends after its wait, or when the connection is closed and `retry_for` follows.
        let end_of_wait = wait * MS + REPLY_GRACE;
        assert_eq!(elapsed, end_of_wait.min(SILENCE_TIMEOUT + RETRY_FOR));
    }
}

#[test]
fn frozen_server_fails_attach_and_query_after_five_seconds() {
    let key = Key::new(b"k").expect("a key");
    for command in [attach("k", 100), Command::Inspect { key }] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(command);
        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(elapsed, STALL_AFTER + RETRY_FOR);
    }
}

#[test]
fn error_does_not_understate_silence() {
    let mut silences = Vec::new();

    // Either connection may have been replaced last when the call fails, depending on `retry_for`.
    for retry_for_ms in (2000..8000).step_by(500) {
        let mut h = retrying_for(retry_for_ms);
        h.accept_all();
        let call = h.acquire("k", Wait::Forever);

        let (error, _) = failure(&mut h, call);
        let message = error.to_string();
        if let Some((_, rest)) = message.split_once("no response for ") {
            let seconds = rest.split('s').next().unwrap();
            silences.push(Duration::from_secs_f64(seconds.parse().unwrap()));
        }
    }

    // An error may name a later dial instead, but not all of them do.
    let shortest = silences.iter().min().expect("no error names the silence");
    assert!(from_duration(*shortest) >= SILENCE_TIMEOUT, "{silences:?}");
}

#[test]
fn probe_does_not_shorten_the_time_of_a_call() {
    const MARGIN: Micros = 100 * MS;

    let mut h = Harness::connected(&["a:1"]);
    h.acquire("first", Wait::No);
    h.advance(STALL_AFTER - MARGIN);

    // The first connection is about to stall, and the client then pings the second one at once.
    let call = h.acquire("second", Wait::No);

    // The call still gets its own time to detect a stall, and then `retry_for`.
    h.advance(STALL_AFTER + RETRY_FOR - MARGIN);
    assert_eq!(h.result(call), None);

    h.advance(MARGIN);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

#[test]
fn error_blames_role_of_standby_only_until_it_stalls() {
    // The standby is pinged once the active node has stalled. Only the longer wait lasts until that
    // ping is late too.
    for (wait, standby) in [(500, "not the active node"), (5000, "no reply")] {
        let mut h = Harness::new(&["a:1", "b:1"]);
        h.accept_as(0, "active", "a:1", "a:1,b:1");
        h.accept_as(1, "standby", "a:1", "a:1,b:1");

        let call = h.acquire("k", wait_ms(wait));
        let (error, _) = failure(&mut h, call);
        let message = error.to_string();
        let details = format!("a:1: no reply; b:1: {standby}");
        assert!(message.ends_with(&details), "{message}");
    }
}

#[test]
fn retry_for_bounds_try_on_stalled_connection() {
    // After the stall, the call lasts for `retry_for`, but at least for `STALL_DELAY`.
    for (retry_for_ms, after_stall) in [
        (0, STALL_DELAY),
        (500, STALL_DELAY),
        (2000, 2 * SECOND),
        (3000, 3 * SECOND),
    ] {
        let mut h = retrying_for(retry_for_ms);
        h.accept_all();
        let call = h.acquire("k", Wait::No);

        // The acquire is `#1`, and the unanswered ping on its connection is `#2`.
        h.advance(STALL_AFTER);
        assert_eq!(h.line(0), "P #3", "the other connection is pinged");

        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(elapsed, after_stall);
    }
}
