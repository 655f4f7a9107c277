//! A client that attaches to one of its own locks still releases that lock if the attach fails.

use super::*;

#[test]
fn own_lock_is_released_after_its_attach_fails() {
    for (is_refused, releases_first) in [(true, false), (true, true), (false, false)] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 30_000, false).lock;

        for is_last in [false, true] {
            let call = h.submit(attach("k", 100));
            let (slot, line) = h.all_lines().pop().expect("an attach");
            if is_last && releases_first {
                h.submit(Command::ReleaseLock { lock });
            }
            assert_eq!(h.all_lines(), [], "a release could overtake a retry");
            if is_refused {
                h.reply(slot, &format!("E D k denied {} no permission", tag(&line)));
            } else {
                h.cancel(call);
            }
            h.error(call);
        }

        if !releases_first {
            assert_eq!(h.all_lines(), []);
            h.submit(Command::ReleaseLock { lock });
        }
        let (_, line) = h.all_lines().pop().expect("a release");
        assert!(line.starts_with("R k 100 "), "{line}");
    }
}

/// An outranked grant is stale for an attach, but blocks its key until it is released.
#[test]
fn own_lock_is_released_after_a_stale_attach() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold("k", 30_000, false).lock;

    let call = h.submit(attach("k", 100));
    let (slot, line) = h.all_lines().pop().expect("an attach");
    h.reply(slot, &format!("D k stale {}", tag(&line)));
    h.error(call);

    h.submit(Command::ReleaseLock { lock });
    let (_, line) = h.all_lines().pop().expect("a release");
    assert!(line.starts_with("R k 100 "), "{line}");
}

/// A lock whose handle was only collected is left to expire.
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
