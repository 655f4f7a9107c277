//! Automatic renewal: when it is sent, what it survives, and what ends it.

use super::lease::idle;
use super::*;

/// The lease in most of these tests.
const LEASE: Micros = 3 * SECOND;
/// A lease is renewed after a third of it.
const RENEW_INTERVAL: Micros = LEASE / 3;
/// The lease with which [`hold_extended`] extends its lock.
const EXTENSION: Micros = 60 * SECOND;

/// Advances time while answering pings and renewals. Returns the number of renewals.
fn idle_renewed(h: &mut Harness, time: Micros) -> usize {
    let mut renewals = 0;
    let until = h.now + time;
    while h.now < until {
        for (slot, line) in idle(h, 100 * MS) {
            h.reply(slot, &format!("K k ok {}", tag(&line)));
            renewals += 1;
        }
    }
    renewals
}

/// Holds a lock with [`LEASE`], and extends it once with [`EXTENSION`].
fn hold_extended(h: &mut Harness, keep_alive: bool) -> LockId {
    let lock = h.hold("k", LEASE / MS, keep_alive).lock;
    let lease = Some(Millis(EXTENSION / MS));
    h.submit(Command::RenewLock { lock, lease });
    let (slot, line) = h.all_lines().pop().expect("a renewal");
    h.reply(slot, &format!("K k ok {}", tag(&line)));
    lock
}

/// Creates a session that holds `k` with these options.
fn holding(options: &AcquireOptions, target: fn(Key) -> Target) -> (Harness, LockId) {
    let mut h = Harness::connected(&["a:1"]);
    let key = Key::new(b"k").expect("a key");
    let call = h.submit(options.command(target(key)).expect("valid options"));

    let (slot, line) = h.all_lines().pop().expect("sent");
    h.reply(slot, &format!("A k 100 {}", tag(&line)));
    let lock = h.grant(call).lock;
    (h, lock)
}

/// Answers renewals for ten default leases. Returns the logged message if the lock is lost anyway.
fn eventual_loss(h: &mut Harness) -> Option<String> {
    idle_renewed(h, 10 * from_duration(crate::options::DEFAULT_LEASE));
    let loss = h.logs.iter().find(|log| log.event == "lock_lost");
    loss.map(|log| log.message.clone())
}

#[test]
fn keep_alive_renews_at_one_third() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", LEASE / MS, true);

    // The renewals do not drift, even over many leases.
    for _ in 0..50 {
        assert!(idle(&mut h, RENEW_INTERVAL - MS).is_empty());
        let lines = idle(&mut h, MS);
        assert_eq!(lines.len(), 1, "{lines:?}");
        let (slot, line) = &lines[0];
        assert!(line.starts_with("K k 100 3 #"), "{line}");
        h.reply(*slot, &format!("K k ok {}", tag(line)));
    }

    assert!(h.status(grant.lock).held);

    h.session.drop_lock(grant.lock, h.now);
    h.pump();
    let (slot, line) = h.all_lines().pop().expect("a release");
    h.reply(slot, &format!("R k ok {}", tag(&line)));
    assert!(
        idle(&mut h, 10 * SECOND).is_empty(),
        "a renewal does not outlive the release"
    );
}

#[test]
fn keep_alive_is_retransmitted() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", 12_000, true);
    let begin = h.now;

    // Leave every renewal unanswered, and record where and when it is sent.
    idle(&mut h, 4 * SECOND - MS);
    let mut slots = Vec::new();
    let mut times_ms = Vec::new();
    while h.lost.is_empty() {
        assert!(h.now < begin + 12 * SECOND, "the lock outlives its lease");
        for (slot, _) in idle(&mut h, MS) {
            slots.push(slot);
            times_ms.push((h.now - begin) / MS);
        }
    }

    // The first is due after a third of the lease, and the others after each further twelfth. They
    // use both connections, and end with the loss after seven eighths of the lease.
    assert_eq!(times_ms, [4000, 5000, 6000, 7000, 8000, 9000, 10_000]);
    assert!(slots.contains(&0) && slots.contains(&1), "{slots:?}");
    assert_eq!(h.now - begin, 12 * SECOND * 7 / 8);
    assert_eq!(h.lost, [(grant.lock, LostReason::Unconfirmed)]);
}

#[test]
fn keep_alive_survives_refusal() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", 12_000, true);

    // The renewal is due after a third of the lease, and is resent a twelfth later.
    let lines = idle(&mut h, 4 * SECOND);
    let (slot, line) = lines.last().expect("a renewal");
    h.reply(*slot, &format!("E K k busy {} full", tag(line)));

    let lines = idle(&mut h, SECOND);
    let (slot, line) = lines.last().expect("a retransmission");
    h.reply(*slot, &format!("K k ok {}", tag(line)));

    // The lease of 12 s now counts from the retransmission.
    idle(&mut h, 3 * SECOND);
    assert!(h.status(grant.lock).held);
    assert_eq!(h.status(grant.lock).remaining, 9 * SECOND);
}

#[test]
fn refused_background_renewal_is_logged_once() {
    const SHORT_LEASE: Micros = 1_200 * MS;

    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", SHORT_LEASE / MS, true);

    // The renewal is due after a third of the lease, and is resent a twelfth later.
    for delay in [SHORT_LEASE / 3, SHORT_LEASE / 12] {
        h.advance(delay);
        let (slot, line) = h.all_lines().pop().expect("a renewal");
        h.reply(
            slot,
            &format!("E K k lease {} exceeds max_lease", tag(&line)),
        );
    }

    let logged: Vec<_> = h
        .logs
        .iter()
        .filter(|log| log.event == "renew_failed")
        .collect();
    assert!(
        matches!(logged[..], [log] if log.message.contains("max_lease")),
        "{logged:?}"
    );
}

#[test]
fn keep_alive_keeps_its_lease_after_an_extension() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = hold_extended(&mut h, true);

    // Follow the renewals until well after the extension has ended.
    for round in 1..EXTENSION / RENEW_INTERVAL + 10 {
        let lines = idle(&mut h, RENEW_INTERVAL);
        let [(slot, line)] = &lines[..] else {
            panic!("{lines:?} in round {round}");
        };
        assert!(line.starts_with("K k 100 3 #"), "{line}");
        h.reply(*slot, &format!("K k ok {}", tag(line)));

        // The extension runs down, until the regular lease is the longer one.
        let extension_left = EXTENSION.saturating_sub(round * RENEW_INTERVAL);
        assert_eq!(h.status(lock).remaining, extension_left.max(LEASE));
    }

    assert_eq!(h.lost, []);
}

#[test]
fn extension_lasts_without_further_renewals() {
    for (keep_alive, reason) in [
        (false, LostReason::Expired),
        (true, LostReason::Unconfirmed),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = hold_extended(&mut h, keep_alive);

        // The loss is due after seven eighths of the extension.
        idle(&mut h, EXTENSION * 7 / 8 - MS);
        assert_eq!(h.lost, []);
        idle(&mut h, MS);
        assert_eq!(h.lost, [(lock, reason)]);
    }
}

#[test]
fn keep_alive_survives_failed_renew_call() {
    const PERIOD: Micros = 10 * RENEW_INTERVAL;
    /// The last of the ten renewals may fall just outside the period.
    const MIN_RENEWALS: usize = 9;

    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", LEASE / MS, true).lock;

    // The server refuses a lease of 25 hours. The automatic renewals continue.
    let lease = Some(Millis(25 * 3_600_000));
    let call = h.submit(Command::RenewLock { lock, lease });
    let (slot, line) = h.all_lines().pop().expect("a renewal");
    h.reply(slot, &format!("E K k lease {} too long", tag(&line)));
    assert_eq!(h.error(call), ErrorKind::InvalidArgument);

    let renewals = idle_renewed(&mut h, PERIOD);
    assert!(renewals >= MIN_RENEWALS, "{renewals} after the refusal");

    // They also continue after a cancelled call, whose request does not count.
    let call = h.submit(Command::RenewLock { lock, lease: None });
    h.cancel(call);
    assert_eq!(h.error(call), ErrorKind::Cancelled);
    h.all_lines();

    let renewals = idle_renewed(&mut h, PERIOD);
    assert!(renewals >= MIN_RENEWALS, "{renewals} after the cancel");
    assert_eq!(h.lost, []);
    assert!(h.status(lock).held);
}

/// If each short renewal postponed the automatic one, none would be sent and the lock would expire.
#[test]
fn short_renewal_does_not_delay_keep_alive() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 12_000, true).lock;

    // The short renewals come every 3.5 s, which is less than a third of the lease. They continue
    // for about three leases.
    for _ in 0..10 {
        idle_renewed(&mut h, 3_500 * MS);
        let renew = Command::RenewLock {
            lock,
            lease: Some(Millis(2_000)),
        };
        let call = h.submit(renew);
        let (slot, line) = h.all_lines().pop().expect("a renewal");
        h.reply(slot, &format!("K k ok {}", tag(&line)));
        assert_eq!(h.result(call), Some(Ok(CallOutcome::Done)));
    }

    assert_eq!(h.lost, []);
    assert!(h.status(lock).held);
}

#[test]
fn max_hold_stops_keep_alive() {
    let options = AcquireOptions {
        lease: Some(Duration::from_micros(LEASE)),
        keep_alive: Some(true),
        max_hold: Some(Duration::from_millis(2_500)),
        ..AcquireOptions::default()
    };
    let (mut h, lock) = holding(&options, Target::Key);

    // `max_hold` leaves time for two renewals. Wait until the lease of the second has ended.
    let renewals = idle_renewed(&mut h, 2 * RENEW_INTERVAL + LEASE);
    assert_eq!(renewals, 2, "at 1 s and 2 s");
    assert_eq!(h.lost, [(lock, LostReason::Expired)]);
}

#[test]
fn renewal_follows_the_options() {
    let not_renewed = "lock lost: the lease expired and was not being renewed (key \"k\")";
    let key: fn(Key) -> Target = Target::Key;
    let campaign: fn(Key) -> Target = Target::Campaign;
    let lease = Some(Duration::from_secs(10));

    /// For how long the lock is renewed.
    #[derive(Clone, Copy, PartialEq)]
    enum Renewed {
        Never,
        UntilCollected,
        Always,
    }

    for (target, lease, keep_alive, renewed) in [
        (key, None, None, Renewed::UntilCollected),
        (key, None, Some(true), Renewed::Always),
        (key, None, Some(false), Renewed::Never),
        (key, lease, None, Renewed::Never),
        (key, lease, Some(true), Renewed::Always),
        (campaign, None, None, Renewed::Always),
        (campaign, lease, None, Renewed::Always),
    ] {
        let options = AcquireOptions {
            lease,
            keep_alive,
            ..AcquireOptions::default()
        };

        // The application keeps its handle.
        let (mut h, _) = holding(&options, target);
        let loss = eventual_loss(&mut h);
        let expected = (renewed == Renewed::Never).then_some(not_renewed);
        assert_eq!(loss.as_deref(), expected, "{options:?}");

        // A garbage collector frees the handle. The session predicts whether renewal continues.
        let (mut h, lock) = holding(&options, target);
        let keeps_renewing = h.session.handle_collected(lock, h.now);
        let loss = eventual_loss(&mut h);
        let expected = (renewed != Renewed::Always).then_some(not_renewed);
        assert_eq!(loss.as_deref(), expected, "{options:?}, collected");
        assert_eq!(keeps_renewing, h.lost.is_empty(), "{options:?}");
    }
}

#[test]
fn max_hold_limits_the_default_renewal() {
    let options = AcquireOptions {
        max_hold: Some(Duration::from_secs(60)),
        ..AcquireOptions::default()
    };
    let (mut h, _) = holding(&options, Target::Key);

    // `max_hold` is two default leases, so without it the renewals would continue for all ten.
    let loss = eventual_loss(&mut h).expect("a loss");
    let expected = "lock lost: the lease expired after max_hold was reached (key \"k\")";
    assert_eq!(loss, expected);
}

#[test]
fn detached_lock_is_left_alone() {
    let mut h = Harness::connected(&["a:1"]);
    let grant = h.hold("k", LEASE / MS, true);
    h.session.detach_lock(grant.lock, h.now);
    h.pump();

    // Long after its lease has ended, it has been neither renewed, released nor reported lost.
    assert!(idle(&mut h, 10 * SECOND).is_empty());
    assert_eq!(h.lost, []);
}
