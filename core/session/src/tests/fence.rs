//! A database's rejection of a fencing token, as the helpers for fenced transactions report it.

use super::*;
use crate::ErrorExt;

impl Harness {
    /// Reports a database's error, as a helper for fenced transactions does.
    fn fail_fence(&mut self, lock: LockId, message: &str) -> Result<Option<String>, Error> {
        let dialect = crate::SqlDialect::PostgreSql;
        let result = self
            .session
            .explain_fence_error(lock, dialect, message, self.now);
        self.pump();
        result
    }
}

#[test]
fn stale_token_names_its_key_and_blames_a_successor_only_after_a_loss() {
    // Token 2 belongs to the set's key `b`.
    let message = "22P02 invalid input syntax for type integer: \"stale fencing token 2\"";
    // The lease of the set is 3 s, so the lock is lost in the second case.
    for (elapsed, cause) in [(0, "another server"), (4_000 * MS, "a later holder")] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold_set();
        h.now += elapsed;

        let error = h.fail_fence(lock, message).unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::StaleToken);
        assert_eq!(error.key_bytes(), Some(&b"b"[..]));

        let text = error.to_string();
        assert!(text.contains(cause), "{text}");
        assert_eq!(text.contains("a later holder"), elapsed > 0, "{text}");
    }
}

#[test]
fn stale_token_loses_the_lock_and_leaves_the_release_to_the_application() {
    let mut h = Harness::connected(&["a:1"]);
    let Grant { lock, token } = h.hold("k", 30_000, true);
    let wait = h.submit(Command::WaitLost { lock });

    // An unrelated error of the database does not affect the lock.
    assert_eq!(h.fail_fence(lock, "connection reset"), Ok(None));
    assert!(h.status(lock).held);

    // Every stale token fails its transaction, but the loss is reported only once.
    for _ in 0..2 {
        let result = h.fail_fence(lock, &format!("stale fencing token {}", token.get()));
        assert_eq!(result.unwrap_err().kind(), &ErrorKind::StaleToken);
        assert_eq!(h.lost, [(lock, LostReason::Taken)]);
    }

    let loss = h.session.loss(lock).unwrap();
    assert!(loss.to_string().contains("fenced transaction"), "{loss}");
    assert_eq!(h.result(wait), Some(Ok(CallOutcome::Ended(Some(loss)))));

    // The lock is neither renewed, which would be due after 10 s, nor released.
    h.advance_alive(20 * SECOND);
    assert_eq!(h.all_lines(), []);
    assert_eq!(h.session.in_flight(), 0);

    // The application can still release it.
    h.submit(Command::ReleaseLock { lock });
    let (_, line) = h.all_lines().pop().expect("a release");
    assert!(line.starts_with("R k 100 #"), "{line}");
}

#[test]
fn attached_lock_is_fenced_only_if_it_is_exclusive() {
    for (field, mode) in [
        ("", "exclusive"),
        (" mode=shared", "shared"),
        (" limit=5 weight=2", "permit (weight 2, limit 5)"),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(attach("k", 100));
        h.respond("D k 100", &format!("D k 101{field}"));
        let lock = h.grant(call).lock;
        assert_eq!(h.session.lock_status(lock, h.now).mode.to_string(), mode);

        let fence = h.session.fence_sql(lock, crate::SqlDialect::PostgreSql);
        assert_eq!(fence.is_ok(), mode == "exclusive", "{mode}");
    }
}

#[test]
fn stale_token_of_one_key_loses_set() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold_set();

    // Token 2 belongs to the set's key `b`.
    h.fail_fence(lock, "stale fencing token 2").unwrap_err();

    // Finishing the set releases both keys, and reports the loss.
    let finish = h.submit(Command::FinishLock { lock });
    h.respond("R a 1", "R a ok");
    h.respond("R b 2", "R b ok");

    let loss = h.result(finish).unwrap().unwrap_err();
    assert_eq!(loss.lost_reason(), Some(LostReason::Taken));
    assert_eq!(loss.key_bytes(), Some(&b"b"[..]));
}
