//! Verifying held locks after a reconnect, a failover or a notification (Clients 15).
//!
//! The notification is `! ended key token`, with which a server reports that a grant has ended.

use super::reconnect::{Cluster, NODES};
use super::*;

/// A lease that outlasts each test, in ms.
const LONG_LEASE_MS: u64 = 600_000;

/// Breaks and restores both connections, and returns the slot and the tag of the verification.
fn reconnect(h: &mut Harness) -> (PoolSlot, String) {
    h.disconnect(0);
    h.disconnect(1);
    h.accept_all();

    let [(slot, line)] = &h.all_lines()[..] else {
        panic!("expected one request");
    };
    assert!(line.starts_with("K k 100 0.001 #"), "{line}");
    (*slot, tag(line).to_owned())
}

#[test]
fn only_stale_verification_loses_lock() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;
    h.advance(SECOND);
    let before = h.status(lock);

    // A successful verification does not extend the lease.
    let (slot, tag) = reconnect(&mut h);
    h.reply(slot, &format!("K k ok {tag}"));
    assert_eq!(h.status(lock), before);

    // A refused one does not show that the lock is lost.
    let (slot, tag) = reconnect(&mut h);
    h.reply(slot, &format!("E K k denied {tag} no permission"));
    assert_eq!(h.status(lock), before);

    let (slot, tag) = reconnect(&mut h);
    h.reply(slot, &format!("K k stale {tag}"));
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
}

#[test]
fn new_active_node_verifies_locks() {
    // An announcement or a redirect names a node that the client has yet to connect to.
    for notice in ["N c:1", "M A l c:1 #2"] {
        let mut h = Cluster::default().client(&NODES[..2]);
        h.hold("k", 30_000, false);
        h.acquire("l", Wait::Forever);

        h.reply(0, notice);
        h.accept(2);

        // The first request at that node is the retry of the acquire.
        assert_eq!(h.lines(2)[1..], ["K k 100 0.001 #3"]);
    }
}

#[test]
fn loss_of_active_node_verifies_locks_on_another() {
    let mut h = Cluster::default().client(&NODES[..2]);
    h.hold("k", LONG_LEASE_MS, false);
    h.disconnect(0);
    assert_eq!(h.lines(1), ["K k 100 0.001 #2"]);
}

#[test]
fn verification_restores_renewals() {
    // 2 s after a renewal, the verification asks for the rest of it. With `keep_alive`, it asks for
    // at least the full lease of 30 s.
    for (keep_alive, renewal_ms, expected) in [
        (false, 600_000, "598"),
        (false, 30_000, "28"),
        (true, 600_000, "598"),
        (true, 30_000, "30"),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 30_000, keep_alive).lock;
        let lease = Some(Millis(renewal_ms));
        h.submit(Command::RenewLock { lock, lease });
        let (slot, line) = h.all_lines().pop().expect("a renewal");
        h.reply(slot, &format!("K k ok {}", tag(&line)));

        h.advance(2 * SECOND);
        h.reply(0, "! ended k 100");
        let (slot, line) = h.all_lines().pop().expect("a verification");
        assert!(line.starts_with(&format!("K k 100 {expected} #")), "{line}");

        // A lower `max_lease` must not hide the loss.
        h.reply(slot, &format!("E K k lease {} too long", tag(&line)));
        h.advance(VERIFY_INTERVAL);
        let (_, line) = h.all_lines().pop().expect("a verification");
        assert!(line.starts_with("K k 100 0.001 #"), "{line}");

        // Only the acquire's lease of 30 s counts now, of which 3 s have passed.
        assert_eq!(h.status(lock).remaining, 27 * SECOND, "no extension");
    }
}

#[test]
fn stale_lock_is_never_released_automatically() {
    // None of these is a release by the holder: no event, a close, an exit, a garbage collection.
    let events: [fn(&mut Harness, LockId); 4] = [
        |_, _| {},
        |h, _| {
            h.submit(Command::Close);
        },
        |h, _| {
            h.submit(Command::Exit);
        },
        |h, lock| {
            h.session.handle_collected(lock, h.now);
        },
    ];
    for event in events {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 30_000, true).lock;

        h.reply(0, "! ended k 100");
        let (slot, line) = h.all_lines().pop().expect("a verification");
        h.reply(slot, &format!("K k stale {}", tag(&line)));
        assert_eq!(h.lost, [(lock, LostReason::Taken)]);

        // Nothing is sent for 40 s, which is beyond the end of the lease.
        event(&mut h, lock);
        for _ in 0..40 {
            assert_eq!(h.all_lines(), []);
            h.advance_alive(SECOND);
        }
    }
}

#[test]
fn verification_does_not_affect_timers() {
    for (keep_alive, reason) in [
        (false, LostReason::Expired),
        (true, LostReason::Unconfirmed),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 1000, keep_alive).lock;

        // The verification is never answered. The loss is due after seven eighths of the lease.
        reconnect(&mut h);
        h.advance(875 * MS - 1);
        assert_eq!(h.lost, []);

        h.advance(1);
        assert_eq!(h.lost, [(lock, reason)]);
        assert_eq!(h.session.in_flight(), 0);
    }
}

#[test]
fn refused_verification_does_not_hide_a_notification() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    let refuse_verification = |h: &mut Harness, code: &str| {
        let (slot, line) = h.all_lines().pop().expect("a verification");
        h.reply(slot, &format!("E K k {code} {} no", tag(&line)));
        h.advance(VERIFY_INTERVAL);
    };

    h.reply(0, "! ended k 100");
    assert_eq!(h.lost, []);

    // The client retries after `busy`.
    refuse_verification(&mut h, "busy");
    assert_eq!(h.lost, []);

    // After `denied`, it believes the notification.
    refuse_verification(&mut h, "denied");
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
}

#[test]
fn lock_is_verified_once_if_one_of_two_seeds_cannot_reconnect() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", 30_000, false);

    // The first failed redial causes a verification on the other connection.
    h.disconnect(0);
    h.refuse(0);
    let line = h.line(1);
    assert!(line.starts_with("K k 100 "), "{line}");
    h.reply(1, &format!("K k ok {}", tag(&line)));

    // The next regular dial fails too.
    h.advance_alive(RECONNECT_INTERVAL + SECOND);
    h.refuse(0);
    assert_eq!(h.all_lines(), []);
}

#[test]
fn reconnect_verifies_locks_of_a_node_that_was_not_active_in_its_hello() {
    let mut h = Harness::new(&["a:1"]);
    for slot in [0, 1] {
        h.accept_as(slot, "starting", "-", "a:1");
    }
    h.hold("k", LONG_LEASE_MS, false);

    for slot in [0, 1] {
        h.disconnect(slot);
    }
    h.accept_all();
    let lines = h.all_lines();
    assert!(lines.iter().any(|(_, line)| line.starts_with("K k 100 ")));
}

#[test]
fn reconnect_verifies_locks_after_an_unlisted_node_was_active() {
    let mut h = Harness::with(&["a:1"], |config| {
        config.follow_redirects = FollowRedirects::Listed
    });
    for slot in [0, 1] {
        h.accept_as(slot, "active", "a:1", "a:1,b:1");
    }
    h.hold("k", LONG_LEASE_MS, false);

    // The client may not follow this announcement. It reconnects once its node is active again.
    for slot in [0, 1] {
        h.reply(slot, "N b:1");
    }
    for slot in [0, 1] {
        h.disconnect(slot);
    }

    for slot in [0, 1] {
        h.accept_as(slot, "active", "a:1", "a:1,b:1");
    }
    let lines = h.all_lines();
    assert!(lines.iter().any(|(_, line)| line.starts_with("K k 100 ")));
}

#[test]
fn replacing_a_silent_connection_verifies_locks() {
    const STANDBY: PoolSlot = 1;
    const SPARE: PoolSlot = 2;

    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(STANDBY, "standby", "a:1", "a:1,b:1");
    let lock = h.hold("k", LONG_LEASE_MS, false).lock;

    // The grant ends, but the connection to the active node is silent, so the client is not
    // notified. This call makes the client dial a spare.
    h.acquire("other", Wait::Forever);

    // Only the standby and the spare answer, until the client has closed the silent connection.
    let until = h.now + SILENCE_TIMEOUT + SECOND;
    while h.now < until {
        h.advance(100 * MS);
        if h.sockets.get(&SPARE).is_some_and(|spare| !spare.connected) {
            h.accept_as(SPARE, "active", "a:1", "a:1,b:1");
        }

        for (slot, line) in h.all_lines() {
            match (slot, &line[..1]) {
                (STANDBY | SPARE, "P") => h.reply(slot, &line),
                (SPARE, "K") => h.reply(slot, &format!("K k stale {}", tag(&line))),
                _ => {}
            }
        }
    }

    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
}
