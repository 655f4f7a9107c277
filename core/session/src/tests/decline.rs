//! Nodes that defer a request, and then decline it as `unavailable`.

use super::*;

/// Plays an active node that defers each acquire for 1 ms, answers pings meanwhile, and then
/// replies `unavailable`. Returns the number of acquires.
fn defer_and_decline(h: &mut Harness, time: Micros) -> usize {
    let mut count = 0;
    for _ in 0..time / MS {
        h.advance_alive(MS);
        for (slot, line) in h.all_lines() {
            if line.starts_with('A') {
                count += 1;
                h.reply(slot, &format!("E A k unavailable {} deferred", tag(&line)));
            }
        }
    }
    count
}

/// A pong after a retry normally shows that the node has queued it, which ends the backoff.
#[test]
fn pong_does_not_end_backoff_of_a_deferred_request() {
    /// Leaves the call with the short wait time for another attempt before it gives up.
    const OUTAGE: Micros = REPLY_GRACE - MAX_BACKOFF;
    /// A backoff that grows by `BACKOFF_STEP` allows about ten attempts in those 800 ms, and two
    /// more are a margin. Without a backoff, there would be hundreds.
    const MAX_ATTEMPTS: usize = 12;

    for wait in [wait_ms(50), Wait::No, Wait::Forever] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait);

        let count = defer_and_decline(&mut h, OUTAGE);
        assert!(count <= MAX_ATTEMPTS, "{wait:?} was sent {count} times");

        // The call is still retrying, so it succeeds once the node serves it.
        h.advance_alive(MAX_BACKOFF);
        let (slot, line) = h.all_lines().pop().expect("a retry");
        h.reply(slot, &format!("A k 100 {}", tag(&line)));
        h.grant(call);
    }
}

#[test]
fn deferred_try_acquire_fails_after_retry_for() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::No);

    // Stop just short of `retry_for`.
    defer_and_decline(&mut h, RETRY_FOR - 100 * MS);
    assert!(h.result(call).is_none());

    // The call fails with the first decline after `retry_for`. That takes at most `MAX_BACKOFF`,
    // so another second is ample.
    defer_and_decline(&mut h, SECOND);
    let error = h.result(call).expect("a result").unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
}

#[test]
fn discovered_connection_adds_an_attempt_only_if_established() {
    // With `retry_for = 0`, a call has one attempt per connection. The configured address has two.
    for (is_established, attempts) in [(false, 2), (true, 3)] {
        let mut h = Harness::with(&["a:1"], |config| config.retry_for = Duration::ZERO);
        for slot in [0, 1] {
            h.accept_as(slot, "active", "a:1", "a:1,b:1");
        }
        if is_established {
            h.accept_as(2, "standby", "a:1", "a:1,b:1");
        } else {
            h.refuse(2);
        }

        // Each attempt is deferred for 1 ms, so 100 ms are ample for all of them.
        let call = h.acquire("k", Wait::No);
        let count = defer_and_decline(&mut h, 100 * MS);
        assert_eq!(count, attempts);
        assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    }
}

#[test]
fn queued_waiter_gets_full_retry_for_after_earlier_declines() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire("k", Wait::Forever);

    // The node declines the request for a while, and then queues it for longer than `retry_for`.
    defer_and_decline(&mut h, 500 * MS);
    h.advance_alive(RETRY_FOR + SECOND);

    // Now every attempt is declined, starting with the queued one.
    let declined_at = h.now;
    while !h.results.contains_key(&call) {
        assert!(h.now < declined_at + RETRY_FOR + SECOND, "still retrying");
        for (slot, line) in h.all_lines() {
            if line.starts_with('A') {
                h.reply(slot, &format!("E A k unavailable {} failed", tag(&line)));
            } else if line.starts_with('P') {
                h.reply(slot, &line);
            }
        }
        h.advance(MS);
    }

    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
    assert!(h.now >= declined_at + RETRY_FOR);
}
