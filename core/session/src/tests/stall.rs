//! Requests that leave a stalled connection for another one, or for a spare (Clients 4).

use super::*;

/// The time from a request until both connections to a silent server have stalled. The client pings
/// the second connection when the first one stalls.
const BOTH_STALL_AFTER: Micros = STALL_AFTER + STALL_DELAY;

/// The slot of the spare connection of a client with a single address.
const SPARE: PoolSlot = 2;

/// Completes the handshake of the spare and answers its ping, which moves the requests to it.
fn accept_spare(h: &mut Harness) {
    h.accept(SPARE);
    let ping = h.line(SPARE);
    h.reply(SPARE, &ping);
}

#[test]
fn request_moves_to_connection_that_answers_first() {
    // The limited wait is longer than `STALL_AFTER`, so it does not end before the request moves.
    for wait in [Wait::No, wait_ms(5000), Wait::Forever] {
        let mut h = Harness::connected(&["a:1"]);

        // The timers count from the request, and not from the earlier handshake.
        h.advance(SECOND / 2);
        h.acquire("k", wait);
        let (slot, _) = h.all_lines().pop().expect("sent");
        let id = h.sockets[&slot].id;
        let other = 1 - slot;

        // The request is unanswered, so the client pings its connection.
        h.advance(BUSY_PING_INTERVAL - 1);
        assert_eq!(h.all_lines(), []);
        h.advance(1);
        assert_eq!(h.line(slot), "P #2");

        // The ping is unanswered too, so it pings the other connection.
        h.advance(STALL_DELAY - 1);
        assert_eq!(h.all_lines(), []);
        h.advance(1);
        assert_eq!(h.all_lines(), [(other, "P #3".to_owned())]);

        // The pong moves the request. The client closes no connection, and dials no third one.
        h.reply(other, "P #3");
        assert!(h.line(other).ends_with(" #1.1"));
        assert_eq!(h.sockets[&slot].id, id);
        assert_eq!(h.dials.len(), 2);
    }
}

#[test]
fn request_moves_from_silent_standby_to_another() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    for slot in [0, 1] {
        h.accept_as(slot, "standby", "c:1", "a:1,b:1,c:1");
    }
    h.acquire("k", Wait::Forever);
    assert_eq!(h.line(1), "A k 30 0 #1");

    // The connection stalls, and the client pings the other standby.
    h.advance(STALL_AFTER);
    let ping = h.lines(0).pop().expect("a ping");
    h.reply(0, &ping);
    assert_eq!(h.line(0), "A k 30 0 #1.1");
}

/// Starts an acquire and lets its connection stall. Attempt `#1` is then pending in slot 1, and
/// attempt `#1.1` in slot 0.
fn moved_call(h: &mut Harness) -> CallId {
    let call = h.acquire("k", Wait::Forever);
    h.advance(STALL_AFTER);
    h.all_lines();

    // Ping `#2` went to the stalled connection, and `#3` to the other one.
    h.reply(0, "P #3");
    assert_eq!(h.line(0), "A k 30 0 #1.1");
    call
}

#[test]
fn cancel_covers_attempt_on_stalled_connection() {
    let mut h = Harness::connected(&["a:1"]);
    let call = moved_call(&mut h);
    h.cancel(call);
    // The server drops the attempts below this one, whenever they arrive.
    assert_eq!(h.all_lines(), [(0, "C k #1.2".to_owned())]);
}

#[test]
fn late_grant_on_stalled_connection_is_no_second_grant() {
    // The client must not release the grant, even after a detach or while it exits.
    type Event = fn(&mut Harness, LockId);
    let events: [(&str, Event); 3] = [
        ("none", |_, _| {}),
        ("detach", |h, lock| h.session.detach_lock(lock, h.now)),
        ("exit", |h, _| {
            // The exit cancels this acquire, which keeps the connections open.
            h.acquire("l", Wait::Forever);
            h.submit(Command::Exit);
            h.all_lines();
        }),
    ];

    for (name, event) in events {
        let mut h = Harness::connected(&["a:1"]);
        let call = moved_call(&mut h);
        h.reply(0, "A k 100 #1.1");
        let lock = h.grant(call).lock;
        event(&mut h, lock);

        h.reply(1, "A k 100 #1");
        assert_eq!(h.all_lines(), [], "{name}");
    }
}

#[test]
fn grant_to_several_attempts_is_released_once() {
    let mut h = Harness::connected(&["a:1"]);
    let call = moved_call(&mut h);

    // More than an eighth of the 30 s lease passes, so the grant needs a confirmation.
    h.now += 4 * SECOND;
    h.reply(1, "A k 100 #1");
    h.reply(0, "A k 100 #1.1");

    h.cancel(call);
    let mut releases = h.all_lines();
    releases.retain(|(_, line)| line.starts_with("R k 100 "));
    assert_eq!(releases.len(), 1, "{releases:?}");
}

#[test]
fn grants_after_cancel_share_a_pending_release() {
    let mut h = Harness::connected(&["a:1"]);
    let call = moved_call(&mut h);
    h.cancel(call);
    h.all_lines();

    // The first grant that arrives is released. The second needs no release of its own.
    h.reply(0, "A k 100 #1.1");
    let release = h.line(0);
    assert!(release.starts_with("R k 100 "), "{release}");

    h.reply(1, "A k 100 #1");
    assert_eq!(h.all_lines(), []);

    // A node that sends the grant after the release may still have it.
    h.reply(0, &format!("R k ok {}", tag(&release)));
    h.reply(1, "A k 100 #1");
    assert!(h.line(0).starts_with("R k 100 "));
}

#[test]
fn spare_connection_to_same_node_is_no_failover() {
    // The node becomes active after these hellos, so the spare's hello is the first with that role.
    let mut h = Harness::new(&["a:1"]);
    for slot in [0, 1] {
        h.accept_as(slot, "starting", "-", "a:1");
    }

    let call = h.acquire("k", Wait::Forever);

    // Both connections stall, and the client dials a spare one.
    h.advance(BOTH_STALL_AFTER);
    accept_spare(&mut h);

    h.reply(1, "A k 100 #1");
    assert_eq!(
        h.lines(SPARE),
        ["A k 30 0 #1.1"],
        "the grant is not released"
    );

    h.reply(SPARE, "A k 100 #1.1");
    h.grant(call);
}

#[test]
fn refused_spare_connection_is_redialed_after_backoff() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);

    // Both connections stall, and the client dials a spare one.
    h.advance(BOTH_STALL_AFTER);
    h.refuse(SPARE);

    h.advance(EARLIEST_RECONNECT - 1);
    assert!(!h.sockets.contains_key(&SPARE));

    h.advance(LATEST_RECONNECT - EARLIEST_RECONNECT + 1);
    accept_spare(&mut h);
    assert_eq!(h.line(SPARE), "A k 30 0 #1.1");
}

#[test]
fn spare_connection_stays_open_for_release_after_disconnect() {
    let mut h = Harness::connected(&["a:1"]);
    let mut command = acquire("k", 60_000, Wait::Forever);
    if let Command::Acquire { options, .. } = &mut command {
        options.release_after_disconnect = Some(Millis(100));
    }
    let call = h.submit(command);

    // The grant arrives on a spare connection. Closing that would start the option's timer.
    h.advance(BOTH_STALL_AFTER);
    accept_spare(&mut h);
    h.reply(SPARE, "A k 100 #1.1");
    h.grant(call);
    let spare = h.sockets[&SPARE].id;

    // The other connections recover, so the spare would normally close instead of sending its next
    // ping. 20 s are several times `PING_INTERVAL`, and less than the lease.
    h.advance_alive(20 * SECOND);
    assert_eq!(h.sockets.get(&SPARE).map(|socket| socket.id), Some(spare));
    assert_eq!(h.lost, []);
}
