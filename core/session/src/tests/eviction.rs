//! Evicting a grant, and losing a lock by an eviction.

use super::release::{LEASE_MS, release};
use super::*;

/// Starts to evict the lock of [`Harness::hold`], and returns the call with its request.
fn evict_own_lock(h: &mut Harness) -> (CallId, PoolSlot, String) {
    let key = Key::new(b"k").unwrap();
    let token = Token::new(100);
    let call = h.submit(Command::Evict { key, token });
    let (slot, line) = h.all_lines().remove(0);
    (call, slot, line)
}

/// Notifies the client that its grant has ended, and answers the verification with `result`.
fn notify(h: &mut Harness, cause: &str, result: &str) {
    let slot = h.slots()[0];
    h.reply(slot, &format!("! ended k 100{cause}"));
    h.reply_to_each('K', |tag| format!("K k {result} {tag}"));
}

/// Returns the clause of the lock's loss that names an eviction.
fn named_eviction(h: &Harness, lock: LockId) -> Option<&'static str> {
    h.session.loss(lock).expect("a loss").eviction()
}

#[test]
fn eviction_of_a_key_reports_the_grant_that_lasts_longest() {
    let mut h = Harness::connected(&["a:1"]);
    let key = Key::new(b"k").unwrap();
    let call = h.submit(Command::Evict { key, token: None });

    let (slot, line) = h.all_lines().remove(0);
    for token in 1..=3 {
        h.reply(
            slot,
            &format!("b k {token} 10 0 - h:1 age=1 {}", tag(&line)),
        );
    }
    h.reply(slot, &format!("B k 3 {}", tag(&line)));

    // The first holder has ended by itself in the meantime.
    let results = ["stale", "ok remaining=9", "ok remaining=2"];
    for ((slot, line), result) in h.all_lines().into_iter().zip(results) {
        assert!(line.contains(" evict=1 "), "{line}");
        h.reply(slot, &format!("R k {result} {}", tag(&line)));
    }

    let longest = Some(std::time::Duration::from_secs(9));
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Evicted(longest))));
}

#[test]
fn stale_retransmission_of_an_eviction_counts_as_success() {
    let mut h = Harness::connected(&["a:1"]);
    let key = Key::new(b"k").unwrap();
    let token = Token::new(7);
    let call = h.submit(Command::Evict { key, token });

    // The unanswered first transmission may have made the holder release the key.
    h.advance(RETRANSMIT_INTERVAL);
    let (slot, retransmission) = h.all_lines().remove(1);
    h.reply(slot, &format!("R k stale {}", tag(&retransmission)));

    let remaining = Some(std::time::Duration::ZERO);
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Evicted(remaining))));
}

#[test]
fn own_eviction_loses_the_lock_but_leaves_its_release_to_the_holder() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, true).lock;

    // The reply overtakes the notification.
    let (call, slot, line) = evict_own_lock(&mut h);
    h.reply(slot, &format!("R k ok remaining=60 {}", tag(&line)));
    assert!(h.result(call).is_some());
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
    assert_eq!(named_eviction(&h, lock), Some("it was evicted"));
    assert_eq!(h.all_lines(), []);

    let call = release(&mut h, lock);
    let releases = h.reply_to_each('R', |tag| format!("R k stale {tag}"));
    assert_eq!(releases.len(), 1);
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Stale)));
}

#[test]
fn own_eviction_completes_after_the_waits_for_its_lock() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, true).lock;
    let wait = h.submit(Command::WaitLost { lock });
    let (eviction, slot, line) = evict_own_lock(&mut h);

    // Bypass the harness, which does not record the order of the results.
    let reply = format!("R k ok remaining=60 {}\n", tag(&line));
    let connection = h.sockets[&slot].id;
    h.session.handle_bytes(connection, reply.as_bytes(), h.now);

    let mut completed = Vec::new();
    while let Some(event) = h.session.poll_event() {
        if let ClientEvent::Completed { call, .. } = event {
            completed.push(call);
        }
    }
    assert_eq!(completed, [wait, eviction]);
}

#[test]
fn own_eviction_that_finds_no_grant_is_a_plain_loss() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, true).lock;

    let (_, slot, line) = evict_own_lock(&mut h);
    h.reply(slot, &format!("R k stale {}", tag(&line)));
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
    assert_eq!(named_eviction(&h, lock), None);
}

#[test]
fn refused_eviction_leaves_the_lock_held() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, true).lock;

    let (call, slot, line) = evict_own_lock(&mut h);
    h.reply(slot, &format!("E R k denied {} no", tag(&line)));
    assert!(matches!(h.error(call), ErrorKind::Refused { .. }));
    assert!(h.status(lock).held);
}

/// `fairlock run` relies on the key of an evicted lock staying held.
#[test]
fn forced_release_after_an_eviction_is_not_named_an_eviction() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, true).lock;

    let slot = h.slots()[0];
    h.reply(slot, "! ended k 100 cause=evicted");
    notify(&mut h, "", "stale");
    assert_eq!(named_eviction(&h, lock), None);
}

#[test]
fn eviction_that_a_failover_has_lost_explains_no_later_loss() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE_MS, true).lock;
    notify(&mut h, " cause=evicted", "ok");
    assert!(h.status(lock).held);

    // The next automatic renewal finds the grant gone.
    h.advance_alive(LEASE_MS * MS / 3);
    h.reply_to_each('K', |tag| format!("K k stale {tag}"));
    assert_eq!(named_eviction(&h, lock), None);
}
