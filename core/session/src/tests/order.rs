//! Requests for one key reach the active node in call order.

use super::*;

/// The opcodes of the calls of `submit_all`: acquire, renew, inspect, release and acquire.
const CALL_ORDER: &str = "AKIRA";

/// Submits one call of each kind for the key `k`.
fn submit_all(h: &mut Harness) {
    let key = || Key::new(b"k").expect("a key");
    let token = token(7);
    let lease = Millis(1000);

    h.acquire("k", Wait::Forever);
    h.submit(Command::Renew {
        key: key(),
        token,
        lease,
    });
    h.submit(Command::Inspect { key: key() });
    h.submit(Command::Release {
        key: key(),
        token,
        force: false,
    });
    h.acquire("k", Wait::No);
}

/// Takes a connection's unread requests, and returns the first letter of each.
fn opcodes(h: &mut Harness, slot: PoolSlot) -> String {
    h.lines(slot).iter().map(|line| &line[..1]).collect()
}

#[test]
fn one_key_uses_one_connection() {
    let mut h = Harness::connected(&["a:1"]);
    submit_all(&mut h);
    assert_eq!(opcodes(&mut h, 1), CALL_ORDER);

    // Another key is free to take the other connection.
    h.acquire("other", Wait::Forever);
    assert_eq!(opcodes(&mut h, 0), "A");
}

#[test]
fn retries_keep_call_order() {
    let mut h = Harness::connected(&["a:1", "b:1", "c:1"]);
    submit_all(&mut h);

    // Each disconnect moves all requests to the next connection.
    h.disconnect(1);
    assert_eq!(opcodes(&mut h, 2), CALL_ORDER);
    h.disconnect(2);
    assert_eq!(opcodes(&mut h, 0), CALL_ORDER);

    // A failover moves them to the new active node, as soon as that is connected.
    h.reply(0, "N b:1");
    h.accept(1);
    assert_eq!(opcodes(&mut h, 1), CALL_ORDER);
}

#[test]
fn new_call_does_not_overtake_redirect() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.acquire("k", Wait::Forever);

    // The active node connects, but the key stays on the standby while a request is pending there.
    h.accept(0);
    h.acquire("k", Wait::Forever);
    h.reply(1, "M A k a:1 #1");
    h.acquire("k", Wait::Forever);
    h.reply(1, "M A k a:1 #2");
    h.reply(1, "M A k a:1 #3");

    // The fourth call goes straight to the active node, behind the redirected ones.
    h.acquire("k", Wait::Forever);
    assert_eq!(h.lines(0), [1, 2, 3, 4].map(|n| format!("A k 30 0 #{n}")));
}

#[test]
fn retransmission_does_not_move_key() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    // The first acquire of `k` has used slot 1, so it is now the turn of slot 0.
    h.acquire("k", Wait::Forever);
    h.submit(Command::ReleaseLock { lock });

    // Only the copy of the release takes the other connection. The next acquire follows the waiting
    // acquire and the original release.
    h.advance(RETRANSMIT_INTERVAL);
    h.acquire("k", Wait::Forever);
    assert_eq!(opcodes(&mut h, 0), "ARA");
    assert_eq!(opcodes(&mut h, 1), "R");
}
