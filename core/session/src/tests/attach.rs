//! A client that attaches to one of its own locks still releases that lock if the attach fails.

use super::*;

const DENIED: ErrorKind = ErrorKind::Refused {
    code: ErrorCode::Denied,
};

/// Starts to attach to the client's own lock. Returns the call, its slot and a refusal of it.
fn start_attach(h: &mut Harness) -> (CallId, PoolSlot, String) {
    let call = h.submit(attach("k", 100));
    let (slot, line) = h.all_lines().pop().expect("an attach");
    (
        call,
        slot,
        format!("E D k denied {} no permission", tag(&line)),
    )
}

#[track_caller]
fn assert_released(h: &mut Harness) {
    let (_, line) = h.all_lines().pop().expect("a release");
    assert!(line.starts_with("R k 100 "), "{line}");
}

/// An attach that succeeds replaces the lock's grant, so no release may be sent while it is
/// pending. Each failure must make the lock need its release again.
#[test]
fn own_lock_is_released_after_its_attach_fails() {
    release_after_two_failed_attaches(refuse_attach);
    release_after_two_failed_attaches(cancel_attach);
    release_during_second_refused_attach();
}

fn refuse_attach(h: &mut Harness) {
    let (call, slot, refusal) = start_attach(h);
    assert_eq!(h.all_lines(), []);
    h.reply(slot, &refusal);
    assert_eq!(h.error(call), DENIED);
}

fn cancel_attach(h: &mut Harness) {
    let (call, ..) = start_attach(h);
    assert_eq!(h.all_lines(), []);
    h.cancel(call);
    assert_eq!(h.error(call), ErrorKind::Cancelled);
}

fn release_after_two_failed_attaches(fail_attach: fn(&mut Harness)) {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    fail_attach(&mut h);
    fail_attach(&mut h);
    assert_eq!(h.all_lines(), []);

    h.submit(Command::ReleaseLock { lock });
    assert_released(&mut h);
}

fn release_during_second_refused_attach() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;
    refuse_attach(&mut h);

    let (call, slot, refusal) = start_attach(&mut h);
    h.submit(Command::ReleaseLock { lock });
    assert_eq!(h.all_lines(), [], "a release could overtake a retry");

    h.reply(slot, &refusal);
    assert_eq!(h.error(call), DENIED);
    assert_released(&mut h);
}

/// An outranked grant is stale for an attach, but blocks its key until it is released.
#[test]
fn own_lock_is_released_after_a_stale_attach() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    let call = h.submit(attach("k", 100));
    let (slot, line) = h.all_lines().pop().expect("an attach");
    h.reply(slot, &format!("D k stale {}", tag(&line)));
    let reason = LostReason::Taken;
    assert_eq!(h.error(call), ErrorKind::LockLost { reason });

    h.submit(Command::ReleaseLock { lock });
    assert_released(&mut h);
}

/// In contrast, a lock whose handle was freed by a garbage collector is left to expire.
#[test]
fn lock_dropped_during_its_attach_is_released_if_that_fails() {
    for is_dropped in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 30_000, false).lock;
        let call = h.submit(attach("k", 100));
        h.all_lines();

        if is_dropped {
            h.session.drop_lock(lock, h.now);
        } else {
            h.session.handle_collected(lock, h.now);
        }
        assert_eq!(h.all_lines(), [], "a release could overtake a retry");

        h.cancel(call);
        let is_released = h
            .all_lines()
            .iter()
            .any(|(_, line)| line.starts_with("R k 100 "));
        assert_eq!(is_released, is_dropped);
        assert_eq!(h.session.lock_count(), 0);
    }
}
