//! Releases of grants with a minimum hold time, which is ended only if the grant was never used.
//!
//! A release ends the minimum hold if it has the field `force=1`.

use super::*;

/// The start of a release whose tag directly follows the token, so that it has no `force`.
const PLAIN_RELEASE: &str = "R k 100 #";
const FORCED_RELEASE: &str = "R k 100 force=1 ";

/// An acquire that the server has not answered yet.
struct SentAcquire {
    call: CallId,
    slot: PoolSlot,
    /// The reply that grants it.
    grant: String,
}

fn acquire_with_min_hold(h: &mut Harness) -> SentAcquire {
    let options = AcquireOptions {
        min_hold: Duration::from_secs(60),
        ..AcquireOptions::default()
    };
    let key = Key::new(b"k").unwrap();
    let call = h.submit(options.command(Target::Key(key)).unwrap());

    let (slot, request) = h.all_lines().remove(0);
    let grant = format!("A k 100 {}", tag(&request));
    SentAcquire { call, slot, grant }
}

/// A driver discards a lock that never reached its caller. A dropped lock may have been used.
#[test]
fn discarded_grant_ends_its_minimum_hold() {
    for (discard, expected) in [(false, PLAIN_RELEASE), (true, FORCED_RELEASE)] {
        let mut h = Harness::connected(&["a:1"]);
        let sent = acquire_with_min_hold(&mut h);
        h.reply(sent.slot, &sent.grant);
        let lock = h.grant(sent.call).lock;

        if discard {
            h.session.discard_lock(lock, h.now);
        } else {
            h.session.drop_lock(lock, h.now);
        }
        h.pump();

        let (_, release) = h.all_lines().remove(0);
        assert!(release.starts_with(expected), "{release}");
    }
}

/// The release can overtake the cancel, which has no effect on a released grant.
#[test]
fn grant_after_cancel_ends_its_minimum_hold() {
    for is_cancel_answered in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let sent = acquire_with_min_hold(&mut h);

        h.cancel(sent.call);
        let cancel = h.line(sent.slot);
        if is_cancel_answered {
            h.reply(sent.slot, &format!("C k none {}", tag(&cancel)));
        }

        h.reply(sent.slot, &sent.grant);
        let (_, release) = h.all_lines().remove(0);
        assert!(release.starts_with(FORCED_RELEASE), "{release}");
    }
}

#[test]
fn duplicate_of_used_grant_keeps_its_minimum_hold() {
    // The client remembers a cancelled acquire, whose grant it would release with `force`.
    let mut h = Harness::connected(&["a:1"]);
    let cancelled = acquire_with_min_hold(&mut h);
    h.cancel(cancelled.call);
    h.all_lines();

    // A second acquire is granted, and its lock is released as usual.
    let used = acquire_with_min_hold(&mut h);
    h.reply(used.slot, &used.grant);
    let lock = h.grant(used.call).lock;
    h.session.drop_lock(lock, h.now);
    h.pump();
    let (slot, release) = h.all_lines().remove(0);
    h.reply(slot, &format!("R k ok {}", tag(&release)));

    // A duplicate of that grant must not be mistaken for a grant of the cancelled acquire.
    h.reply(slot, &used.grant);
    let (_, release) = h.all_lines().remove(0);
    assert!(release.starts_with(PLAIN_RELEASE), "{release}");
}
