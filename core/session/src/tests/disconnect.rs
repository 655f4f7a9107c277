//! Locks with `release_after_disconnect` ("the option"), and the verifications that keep them.

use super::*;

const OPTION: &str = "release_after_disconnect=0.8";
/// The value of the option.
const DELAY: Micros = 800 * MS;
/// The time from a disconnect until the lock is reported lost, an eighth ahead of the server.
const LOST_AFTER: Micros = DELAY - DELAY / 8;

/// A request for `k` that awaits its reply.
struct Pending {
    slot: PoolSlot,
    line: String,
}

impl Pending {
    /// Replies with `reply` and the tag of the request.
    fn answer(&self, h: &mut Harness, reply: &str) {
        h.reply(self.slot, &format!("{reply} {}", tag(&self.line)));
    }
}

/// Sends an acquire with the option.
fn start_acquire(h: &mut Harness, lease_ms: u64) -> (CallId, Pending) {
    let mut command = acquire("k", lease_ms, Wait::Forever);
    if let Command::Acquire { options, .. } = &mut command {
        options.release_after_disconnect = Some(Millis(DELAY / MS));
    }

    let call = h.submit(command);
    let (slot, line) = h.all_lines().pop().expect("an acquire");
    (call, Pending { slot, line })
}

/// Holds `k` with the option. Returns the lock and the slot on which it was granted.
fn hold(h: &mut Harness) -> (LockId, PoolSlot) {
    let (call, request) = start_acquire(h, 30_000);
    request.answer(h, "A k 100");
    (h.grant(call).lock, request.slot)
}

/// Takes the unread requests, of which the last must renew or verify `k` with the option.
#[track_caller]
fn expect_renewal(h: &mut Harness) -> Pending {
    let (slot, line) = h.all_lines().pop().expect("a renewal");
    assert!(
        line.starts_with("K k 100 ") && line.contains(OPTION),
        "{line}"
    );
    Pending { slot, line }
}

#[test]
fn only_a_request_sent_after_the_disconnect_confirms_the_lock() {
    let mut h = Harness::connected(&["a:1"]);
    let (lock, slot) = hold(&mut h);
    h.submit(Command::RenewLock { lock, lease: None });
    let earlier = expect_renewal(&mut h);
    assert_ne!(earlier.slot, slot);

    // The reply arrives after the disconnect, but its request was sent before.
    h.disconnect(slot);
    earlier.answer(&mut h, "K k ok");

    h.advance(LOST_AFTER - 1);
    assert_eq!(h.status(lock).remaining, DELAY - LOST_AFTER + 1);
    h.advance(1);
    assert_eq!(h.lost, [(lock, LostReason::Unconfirmed)]);
}

#[test]
fn second_disconnect_counts_from_the_first_unless_that_was_confirmed() {
    for confirmed in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let (_, slot) = hold(&mut h);

        // The first disconnect starts a verification on the other connection.
        h.disconnect(slot);
        let verification = expect_renewal(&mut h);
        if confirmed {
            verification.answer(&mut h, "K k ok");
        }

        let between = DELAY / 2;
        h.advance(between);
        h.disconnect(verification.slot);

        let left = if confirmed {
            LOST_AFTER
        } else {
            LOST_AFTER - between
        };
        h.advance(left - 1);
        assert_eq!(h.lost, []);
        h.advance(1);
        assert_eq!(h.lost.len(), 1);
    }
}

#[test]
fn connection_that_never_used_the_option_does_not_matter() {
    let mut h = Harness::connected(&["a:1"]);
    let (lock, slot) = hold(&mut h);

    // The two connections have slots 0 and 1, so this breaks the unused one.
    h.disconnect(1 - slot);
    h.advance(SECOND);

    // More than `LOST_AFTER` has passed, but the lock would still outlast a disconnect by `DELAY`.
    assert_eq!(h.status(lock).remaining, DELAY);
}

#[test]
fn lock_survives_short_outage_because_client_redials_early() {
    let mut h = Harness::connected(&["a:1"]);
    let (lock, _) = hold(&mut h);

    for slot in 0..2 {
        h.disconnect(slot);
        h.refuse(slot);
    }

    // The client redials before `LOST_AFTER`, and so long before `RECONNECT_INTERVAL`.
    h.advance(300 * MS);
    h.accept_all();
    let verification = expect_renewal(&mut h);
    verification.answer(&mut h, "K k ok");

    // Without that verification, the lock would be lost by now.
    h.advance(SECOND);
    assert!(h.status(lock).held);
}

/// A node that has just become active learns of the option from a verification. That also applies
/// if the same node is announced twice.
#[test]
fn every_announcement_enables_the_option_again() {
    let mut h = Harness::connected(&["a:1"]);
    let (_, slot) = hold(&mut h);
    for _ in 0..2 {
        h.reply(slot, "N a:1");
        let verification = expect_renewal(&mut h);
        verification.answer(&mut h, "K k ok");
    }
}

#[test]
fn cancelled_renewal_does_not_replace_the_verification() {
    let mut h = Harness::connected(&["a:1"]);
    let (lock, slot) = hold(&mut h);
    let call = h.submit(Command::RenewLock { lock, lease: None });
    expect_renewal(&mut h);

    // The announcement starts a verification, whose first transmission gets no reply.
    h.reply(slot, "N a:1");
    h.cancel(call);
    assert_eq!(h.error(call), ErrorKind::Cancelled);
    h.all_lines();

    // The verification has outlived the renewal, and is retransmitted.
    h.advance(VERIFY_INTERVAL);
    let verification = format!("K k 100 0.001 {OPTION} ");
    let lines = h.all_lines();
    assert!(
        lines
            .iter()
            .any(|(_, line)| line.starts_with(&verification)),
        "{lines:?}"
    );
}

#[test]
fn delayed_grant_needs_a_confirmation_from_after_the_disconnect() {
    let mut h = Harness::connected(&["a:1"]);
    let (call, request) = start_acquire(&mut h, 8_000);
    let slot = request.slot;

    // The grant arrives after more than an eighth of its lease, so the client confirms it.
    // Meanwhile, it sends a ping, because the delay also exceeds `BUSY_PING_INTERVAL`.
    h.advance(1500 * MS);
    assert_eq!(h.line(slot), "P #2");
    request.answer(&mut h, "A k 100");
    let earlier = expect_renewal(&mut h);
    assert_ne!(earlier.slot, slot);

    // That confirmation was sent before the disconnect, so the client sends another.
    h.disconnect(slot);
    earlier.answer(&mut h, "K k ok");
    assert!(h.result(call).is_none());

    let later = expect_renewal(&mut h);
    later.answer(&mut h, "K k ok");
    h.grant(call);
}

#[test]
fn close_waits_until_detach_has_turned_the_option_off() {
    let mut h = Harness::connected(&["a:1"]);
    let (lock, _) = hold(&mut h);

    h.session.detach_lock(lock, h.now);
    let closing = h.submit(Command::Close);
    h.all_lines();

    // The first request to turn the option off gets no reply.
    h.advance(RETRANSMIT_INTERVAL);
    let (slot, line) = h.all_lines().pop().expect("a retransmission");
    assert!(line.starts_with("K k 100 0.001 release_after_disconnect=0 #"));
    assert_eq!(h.result(closing), None);
    assert!(!h.finished);

    h.reply(slot, &format!("K k ok {}", tag(&line)));
    assert_eq!(h.result(closing), Some(Ok(CallOutcome::Done)));
    assert!(h.finished);
}

#[test]
fn notification_is_not_answered_by_an_earlier_request() {
    let mut h = Harness::connected(&["a:1"]);
    let (lock, slot) = hold(&mut h);

    // A verification is in flight when the node reports that the grant has ended.
    h.reply(slot, "N a:1");
    let earlier = expect_renewal(&mut h);
    h.reply(slot, "! ended k 100");
    let later = expect_renewal(&mut h);

    // The earlier verification may predate the end of the grant, so only the later one counts.
    earlier.answer(&mut h, "K k ok");
    later.answer(&mut h, "K k stale");
    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
}
