//! Releases of grants with a minimum hold time, which is ended only if the grant was never used.

use super::*;

/// Sends an acquire with a minimum hold time. Returns its call, connection and granting reply.
fn acquire_with_min_hold(h: &mut Harness) -> (CallId, PoolSlot, String) {
    let options = AcquireOptions {
        min_hold: Duration::from_secs(60),
        ..AcquireOptions::default()
    };
    let key = Key::new(b"k").unwrap();
    let call = h.submit(options.command(Target::Key(key)).unwrap());
    let (slot, request) = h.all_lines().remove(0);
    (call, slot, format!("A k 100 {}", tag(&request)))
}

#[test]
fn discarded_grant_ends_its_minimum_hold() {
    for (discard, expected) in [(false, "R k 100 #"), (true, "R k 100 force=1 ")] {
        let mut h = Harness::connected(&["a:1"]);
        let (call, slot, grant) = acquire_with_min_hold(&mut h);
        h.reply(slot, &grant);
        let lock = h.grant(call).lock;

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
    for is_confirmed in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let (call, slot, grant) = acquire_with_min_hold(&mut h);

        h.cancel(call);
        let cancel = h.line(slot);
        if is_confirmed {
            h.reply(slot, &format!("C k none {}", tag(&cancel)));
        }

        h.reply(slot, &grant);
        let (_, release) = h.all_lines().remove(0);
        assert!(release.starts_with("R k 100 force=1 "), "{release}");
    }
}

#[test]
fn duplicate_of_used_grant_keeps_its_minimum_hold() {
    let mut h = Harness::connected(&["a:1"]);
    let (cancelled, ..) = acquire_with_min_hold(&mut h);
    h.cancel(cancelled);
    h.all_lines();

    let (call, slot, grant) = acquire_with_min_hold(&mut h);
    h.reply(slot, &grant);
    let lock = h.grant(call).lock;

    h.session.drop_lock(lock, h.now);
    h.pump();
    let (slot, release) = h.all_lines().remove(0);
    h.reply(slot, &format!("R k ok {}", tag(&release)));

    // The cancelled request did not receive this grant, so its duplicate needs no force.
    h.reply(slot, &grant);
    let (_, release) = h.all_lines().remove(0);
    assert!(release.starts_with("R k 100 #"), "{release}");
}
