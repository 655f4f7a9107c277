//! Connections to the configured addresses: dials, handshakes, pings, reconnects, round-robin order
//! and reply framing.

use super::*;
use fairlock_protocol::limits::LINE_BYTES;

/// A connection that breaks sooner than this after its handshake is flapping.
const STABLE_AFTER: Micros = SECOND;

/// An event whose timestamp precedes the handshake must not underflow the age of the connection.
#[test]
fn tolerates_out_of_order_timestamps() {
    let mut h = Harness::connected(&["a:1", "b:1"]);
    h.now = h.now - MS;
    h.disconnect(0);
    assert!(h.sockets.contains_key(&0), "reconnects immediately");
}

/// A node that is shutting down would only close the new connection too.
#[test]
fn leaving_node_is_not_redialed_immediately() {
    let mut h = Harness::connected(&["a:1", "b:1"]);
    h.disconnect(0);
    h.accept_as(0, "leaving", "b:1", "a:1,b:1");

    h.disconnect(0);
    assert!(!h.sockets.contains_key(&0), "no immediate reconnect");

    // The next dial follows the usual backoff.
    h.advance(EARLIEST_RECONNECT - 1);
    assert!(!h.sockets.contains_key(&0));
    h.advance(LATEST_RECONNECT - EARLIEST_RECONNECT + 1);
    assert!(h.sockets.contains_key(&0), "reconnects after backoff");
}

#[test]
fn single_address_gets_two_connections() {
    let h = Harness::new(&["a:1"]);
    assert_eq!(h.sockets.len(), 2);

    // Several addresses get one each.
    let h = Harness::new(&["a:1", "b:1", "c:1"]);
    let addresses: Vec<&str> = h
        .sockets
        .values()
        .map(|socket| socket.address.as_str())
        .collect();
    assert_eq!(addresses, ["a:1", "b:1", "c:1"]);
}

#[test]
fn hello_carries_identity_and_highest_token() {
    let mut h = Harness::with(&["a:1"], |config| config.secret = Some(b"x y".to_vec()));
    // `default_config` sets this ID and the name.
    let id = "07".repeat(16);
    let hello = h.accept(0);
    assert_eq!(hello, format!("H 1 id={id} name=me auth=x%20y"));

    let call = h.acquire("k", Wait::Forever);
    let line = h.line(0);
    h.reply(0, &format!("A k 77 {}", tag(&line)));
    h.grant(call);

    let hello = h.accept(1);
    assert_eq!(hello, format!("H 1 id={id} name=me seen=77 auth=x%20y"));
}

#[test]
fn idle_connection_is_pinged_then_dropped() {
    let mut h = Harness::connected(&["a:1"]);

    h.advance(PING_INTERVAL - 1);
    assert!(h.all_lines().is_empty());
    h.advance(1);
    let ping = h.line(0);
    assert!(ping.starts_with("P #"), "{ping}");

    // Any byte counts as a response, even a partial line.
    let id = h.sockets[&0].id;
    let response_time = 2 * SECOND;
    h.advance(response_time);
    h.session.handle_bytes(id, b"P", h.now);
    let last_byte_at = h.now;

    // So the client sends a second ping, one interval after the first.
    h.advance(PING_INTERVAL - response_time);
    let again = h.line(0);
    assert_eq!(h.sockets[&0].id, id, "still the same connection");
    assert!(again.starts_with("P #") && again != ping, "{again}");

    // That ping gets no response. The silence counts from the last byte.
    let silence = h.now - last_byte_at;
    h.advance(SILENCE_TIMEOUT - silence - 1);
    assert_eq!(h.sockets[&0].id, id, "dropped early");
    h.advance(1);
    assert_ne!(h.sockets[&0].id, id, "dropped and reconnected");
    assert!(h.resets >= 1);
}

/// Each new request must not postpone the ping, or a dead connection would go unnoticed.
#[test]
fn pings_when_only_sending() {
    let mut h = Harness::connected(&["a:1"]);

    // The client keeps sending and receives nothing. Stop before a stall, which also causes pings.
    let gap = BUSY_PING_INTERVAL / 5;
    let stalls_at = h.now + STALL_AFTER;
    while h.now + gap < stalls_at {
        h.acquire("k", Wait::Forever);
        h.advance(gap);
    }

    let all = h.all_lines();
    assert!(
        all.iter().any(|(_, line)| line.starts_with("P #")),
        "{all:?}"
    );
}

#[test]
fn round_robin_skips_down_connections() {
    let mut h = Harness::new(&["a:1", "b:1", "c:1"]);
    h.accept(0);
    h.accept(2);
    h.refuse(1);

    let mut sent = Vec::new();
    for key in ["k", "l", "m", "n"] {
        h.acquire(key, Wait::Forever);
        sent.extend(h.all_lines().into_iter().map(|(slot, _)| slot));
    }

    // The two connections alternate. The turns start at slot 1, which is skipped.
    assert_eq!(sent, [2, 0, 2, 0]);
}

#[test]
fn reconnects_immediately_then_with_jitter() {
    let mut h = Harness::connected(&["a:1"]);
    // Keep the connection for long enough that its loss does not count as flapping.
    h.advance(2 * STABLE_AFTER);
    h.dials.clear();
    let start = h.now;

    // Refuse several redials, so that there are gaps to compare.
    h.disconnect(0);
    for _ in 0..4 {
        h.refuse(0);
        let deadline = h.now + LATEST_RECONNECT;
        while !h.sockets.contains_key(&0) {
            assert!(h.now < deadline, "no redial");
            h.advance(MS);
        }
    }

    let dials = h.dials.iter().filter(|(_, slot)| *slot == 0);
    let times: Vec<Micros> = dials.map(|(at, _)| *at - start).collect();
    assert_eq!(times[0], 0);

    let gaps = Vec::from_iter(times.windows(2).map(|pair| pair[1] - pair[0]));
    let expected = EARLIEST_RECONNECT..=LATEST_RECONNECT;
    assert!(gaps.iter().all(|gap| expected.contains(gap)), "{gaps:?}");
    assert!(
        gaps.iter().any(|gap| *gap != gaps[0]),
        "no jitter: {gaps:?}"
    );
}

#[test]
fn flapping_connection_backs_off() {
    let mut h = Harness::connected(&["a:1"]);
    h.dials.clear();
    h.disconnect(0);

    // For 10 s, break each new connection as soon as it is established.
    let until = h.now + 10 * SECOND;
    while h.now < until {
        if h.sockets.get(&0).is_some_and(|socket| !socket.connected) {
            h.accept(0);
            h.disconnect(0);
        }
        h.advance(MS);
    }

    // The first seven flaps are redialed at once, and later ones after `RECONNECT_INTERVAL`, which
    // makes about ten dials. Without that limit, there would be a dial in every millisecond.
    assert!((2..20).contains(&h.dials.len()), "{}", h.dials.len());
}

#[test]
fn handshake_times_out() {
    let mut h = Harness::new(&["a:1"]);
    let id = h.sockets[&0].id;
    h.connect(0);

    h.advance(CONNECT_TIMEOUT - 1);
    assert_eq!(h.sockets[&0].id, id);
    h.advance(1);
    assert_ne!(h.sockets.get(&0).map(|socket| socket.id), Some(id));
}

#[test]
fn longer_connect_timeout_allows_slow_handshake() {
    let timeout = Duration::from_micros(2 * CONNECT_TIMEOUT);
    let mut h = Harness::with(&["a:1"], |config| config.connect_timeout = timeout);

    // The servers answer after the default timeout, but within the configured one.
    h.advance(2 * CONNECT_TIMEOUT - SECOND);
    h.accept_all();
    assert_eq!(h.sockets.len(), 2);
    assert_eq!(h.resets, 0);
}

#[test]
fn protocol_error_drops_connection() {
    for garbage in [
        "hello",        // not a reply
        "A k",          // no token
        "K k ok",       // no tag
        "A k x #1",     // an invalid token
        "A other 5 #1", // not the key of the request
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);
        let (slot, line) = h.all_lines().pop().expect("sent");
        assert_eq!(line, "A k 30 0 #1");

        let id = h.sockets[&slot].id;
        h.reply(slot, garbage);
        assert_ne!(h.sockets[&slot].id, id, "{garbage}");
        assert_eq!(h.result(call), None, "retried after {garbage}");
        let (_, line) = h.all_lines().pop().expect("sent again");
        assert_eq!(line, "A k 30 0 #1.1");
    }

    // A line that is too long.
    let mut h = Harness::connected(&["a:1"]);
    let id = h.sockets[&0].id;
    h.session.handle_bytes(id, &[b'x'; LINE_BYTES + 1], h.now);
    h.pump();
    assert_ne!(h.sockets[&0].id, id);

    // An invalid reply to the hello.
    let mut h = Harness::new(&["a:1"]);
    h.connect(0);
    h.reply(0, "HTTP/1.1 400 Bad Request");
    assert!(!h.sockets.contains_key(&0));
}

#[test]
fn reassembles_fragmented_replies() {
    let mut h = Harness::connected(&["a:1", "b:1"]);
    let calls: Vec<CallId> = (0..4).map(|_| h.acquire("k", Wait::Forever)).collect();

    let mut replies = BTreeMap::<PoolSlot, String>::new();
    for (slot, line) in h.all_lines() {
        let reply = format!("A k 52 {}\r\n", tag(&line));
        replies.entry(slot).or_default().push_str(&reply);
    }

    // Deliver the replies one byte at a time.
    for (slot, bytes) in replies {
        let id = h.sockets[&slot].id;
        for byte in bytes.as_bytes() {
            h.session.handle_bytes(id, &[*byte], h.now);
        }
    }
    h.pump();

    for call in calls {
        assert_eq!(h.grant(call).token, token(52));
    }
}

#[test]
fn notifications_are_allowed_during_the_handshake() {
    let mut h = Harness::new(&["a:1"]);
    let id = h.sockets[&0].id;
    h.connect(0);

    // A known and an unknown notification arrive before the reply to the hello.
    h.reply(0, "! ended k 100\n! later");
    assert_eq!(h.sockets[&0].id, id, "still the same connection");
    assert_eq!(h.resets, 0);
}
