//! A delayed grant is confirmed by a renewal before the acquire returns it (Leases 8).

use super::lease::idle;
use super::*;

/// The lease in most of these tests.
const LEASE_MS: u64 = 1_200;
/// A renewal is resent after each twelfth of its lease.
const RESEND_INTERVAL: Micros = LEASE_MS * MS / 12;

/// An acquire whose grant is being confirmed.
struct Confirming {
    call: CallId,
    /// The connection that carries the renewal.
    slot: PoolSlot,
    renewal: String,
}

/// Delays a grant by a quarter of its lease, and takes the renewal that confirms it.
fn delay_grant(h: &mut Harness, lease_ms: u64, wait: Wait) -> Confirming {
    let call = h.submit(acquire("k", lease_ms, wait));
    let (slot, line) = h.all_lines().pop().expect("sent");

    // Skip ahead without running timers, so that no ping is sent.
    h.now += lease_ms * MS / 4;
    h.reply(slot, &format!("A k 100 {}", tag(&line)));

    let (slot, renewal) = h.all_lines().pop().expect("a renewal");
    Confirming {
        call,
        slot,
        renewal,
    }
}

#[test]
fn delayed_grant_is_confirmed() {
    const LEASE: Micros = 8 * SECOND;
    const ROUND_TRIP: Micros = 100 * MS;

    let mut h = Harness::connected(&["a:1"]);
    let call = h.submit(acquire("k", LEASE / MS, Wait::Forever));
    let (slot, line) = h.all_lines().pop().expect("sent");

    // Just over an eighth of the lease passes, which is also long enough for a ping.
    h.advance(LEASE / 8 + MS);
    assert_eq!(h.line(slot), "P #2");
    h.reply(slot, &format!("A k 100 {}", tag(&line)));
    assert_eq!(h.result(call), None);

    // The lease counts from when the renewal was sent, and not from its reply.
    let (slot, line) = h.all_lines().pop().expect("a renewal");
    assert!(line.starts_with("K k 100 8 #"), "{line}");
    h.advance(ROUND_TRIP);
    h.reply(slot, &format!("K k ok {}", tag(&line)));
    let grant = h.grant(call);
    assert_eq!(h.status(grant.lock).remaining, LEASE - ROUND_TRIP);

    // A grant that is delayed by exactly an eighth of its lease needs no confirmation.
    let call = h.submit(acquire("k", LEASE / MS, Wait::Forever));
    let (slot, line) = h.all_lines().pop().expect("sent");
    h.advance(LEASE / 8);
    h.reply(slot, &format!("A k 101 {}", tag(&line)));
    h.grant(call);
}

#[test]
fn confirmation_is_retransmitted() {
    let mut h = Harness::connected(&["a:1"]);
    let Confirming {
        call, slot: first, ..
    } = delay_grant(&mut h, LEASE_MS, Wait::Forever);

    // The first retransmission takes the other connection, and is declined.
    h.advance(RESEND_INTERVAL);
    let (second, line) = h.all_lines().pop().expect("a retransmission");
    assert_ne!(first, second);
    h.reply(second, &format!("E K k unavailable {} none", tag(&line)));

    // The decline does not end the retransmissions.
    h.advance(RESEND_INTERVAL);
    let (slot, line) = h.all_lines().pop().expect("a retransmission");
    h.reply(slot, &format!("K k ok {}", tag(&line)));
    let grant = h.grant(call);
    assert_eq!(h.status(grant.lock).remaining, LEASE_MS * MS);
}

#[test]
fn stale_confirmation_releases_grant_and_restarts_acquire() {
    let mut h = Harness::connected(&["a:1"]);
    let Confirming {
        call,
        slot,
        renewal,
    } = delay_grant(&mut h, LEASE_MS, wait_ms(5000));

    h.reply(slot, &format!("K k stale {}", tag(&renewal)));

    // An evicted grant still holds the key, so its release must precede the new request.
    let [(release_slot, release), (slot, line)] = h.all_lines().try_into().expect("two requests");
    assert!(release.starts_with("R k 100 #"), "{release}");
    assert_eq!(release_slot, slot);

    // The delayed grant has used 0.3 s of the wait.
    assert!(
        line.starts_with("A k 1.2 4.7 #") && tag(&line) != "#1",
        "{line}"
    );

    h.reply(slot, &format!("A k 200 {}", tag(&line)));
    assert_eq!(h.grant(call).token, token(200));
}

#[test]
fn unconfirmed_grant_is_released() {
    let mut h = Harness::connected(&["a:1"]);
    let Confirming { call, .. } = delay_grant(&mut h, LEASE_MS, wait_ms(5000));

    // No renewal is answered for a whole lease.
    let lines = idle(&mut h, LEASE_MS * MS);
    let released = lines.iter().any(|(_, line)| line.starts_with("R k 100 #"));
    assert!(released, "{lines:?}");

    // The delay of 0.3 s and the lease of 1.2 s have used 1.5 s of the wait.
    let (_, line) = lines.last().expect("a new attempt");
    assert!(
        line.starts_with("A k 1.2 3.5 #") && tag(line) != "#1",
        "{line}"
    );
    assert_eq!(h.result(call), None);
}

#[test]
fn cancel_releases_unconfirmed_grant() {
    let mut h = Harness::connected(&["a:1"]);
    let Confirming { call, .. } = delay_grant(&mut h, LEASE_MS, Wait::Forever);

    h.cancel(call);
    assert_eq!(h.error(call), ErrorKind::Cancelled);

    let (slot, line) = h.all_lines().pop().expect("a release");
    assert!(line.starts_with("R k 100 #"), "{line}");
    h.reply(slot, &format!("R k ok {}", tag(&line)));
    assert_eq!(h.session.in_flight(), 0);
}

#[test]
fn wait_expires_during_confirmation() {
    /// Outlasts the wait, so the client does not give up on the grant first.
    const LONG_LEASE_MS: u64 = 12_000;
    const WAIT_MS: u64 = 3_500;

    let mut h = Harness::connected(&["a:1"]);
    let Confirming { call, .. } = delay_grant(&mut h, LONG_LEASE_MS, wait_ms(WAIT_MS));

    // The grant was delayed by a quarter of its lease. The rest of the wait and the grace remain.
    let wait_left = (WAIT_MS - LONG_LEASE_MS / 4) * MS;
    idle(&mut h, wait_left + REPLY_GRACE - MS);
    assert_eq!(h.result(call), None);

    let lines = idle(&mut h, 2 * MS);
    assert_eq!(h.error(call), ErrorKind::WaitTimeout);
    assert!(lines.iter().any(|(_, line)| line.starts_with("R k 100 #")));
}
