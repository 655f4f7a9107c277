//! A client that attaches to one of its own locks still releases that lock if the attach fails.

use super::*;

/// The token with which [`Harness::hold`] grants a lock.
const OWN_TOKEN: u64 = 100;

const DENIED: ErrorKind = ErrorKind::Refused {
    code: ErrorCode::Denied,
};

/// An attach that has been sent, and has no reply yet.
struct PendingAttach {
    call: CallId,
    slot: PoolSlot,
    tag: String,
}

impl PendingAttach {
    /// Starts to attach to the client's own lock, and checks that no other request has been sent.
    #[track_caller]
    fn start(h: &mut Harness) -> Self {
        let call = h.submit(attach("k", OWN_TOKEN));
        let [(slot, line)] = h.all_lines().try_into().expect("only the attach");
        let tag = tag(&line).to_owned();
        Self { call, slot, tag }
    }

    fn refuse(self, h: &mut Harness) {
        h.reply(
            self.slot,
            &format!("E D k denied {} no permission", self.tag),
        );
        assert_eq!(h.error(self.call), DENIED);
    }

    fn cancel(self, h: &mut Harness) {
        h.cancel(self.call);
        assert_eq!(h.error(self.call), ErrorKind::Cancelled);
    }
}

fn is_release(line: &str) -> bool {
    line.starts_with(&format!("R k {OWN_TOKEN} "))
}

#[track_caller]
fn assert_released(h: &mut Harness) {
    let (_, line) = h.all_lines().pop().expect("a release");
    assert!(is_release(&line), "{line}");
}

/// An attach that succeeds replaces the lock's grant, so no release may be sent while it is
/// pending. Each failure must make the lock need its release again.
#[test]
fn own_lock_is_released_after_its_attach_fails() {
    // The application releases the lock after two refusals, or after two cancellations.
    for fail in [PendingAttach::refuse, PendingAttach::cancel] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 30_000, false).lock;

        for _ in 0..2 {
            let pending = PendingAttach::start(&mut h);
            fail(pending, &mut h);
        }
        assert_eq!(h.all_lines(), []);

        h.submit(Command::ReleaseLock { lock });
        assert_released(&mut h);
    }

    // It releases the lock while the second attach is pending.
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;
    let first = PendingAttach::start(&mut h);
    first.refuse(&mut h);

    let second = PendingAttach::start(&mut h);
    h.submit(Command::ReleaseLock { lock });
    assert_eq!(h.all_lines(), [], "a release could overtake a retry");

    second.refuse(&mut h);
    assert_released(&mut h);
}

/// An outranked grant is stale for an attach, but blocks its key until it is released.
#[test]
fn own_lock_is_released_after_a_stale_attach() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    let pending = PendingAttach::start(&mut h);
    h.reply(pending.slot, &format!("D k stale {}", pending.tag));
    let reason = LostReason::Taken;
    assert_eq!(h.error(pending.call), ErrorKind::LockLost { reason });

    h.submit(Command::ReleaseLock { lock });
    assert_released(&mut h);
}

/// In contrast, a lock whose handle was freed by a garbage collector is left to expire.
#[test]
fn lock_dropped_during_its_attach_is_released_if_that_fails() {
    for is_dropped in [true, false] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 30_000, false).lock;
        let pending = PendingAttach::start(&mut h);

        if is_dropped {
            h.session.drop_lock(lock, h.now);
        } else {
            h.session.handle_collected(lock, h.now);
        }
        h.pump();
        assert_eq!(h.all_lines(), [], "a release could overtake a retry");

        pending.cancel(&mut h);
        let lines = h.all_lines();
        let is_released = lines.iter().any(|(_, line)| is_release(line));
        assert_eq!(is_released, is_dropped);
        assert_eq!(h.session.lock_count(), 0);
    }
}
