//! The log records that applications see.

use super::*;

#[test]
fn logs_disconnect_failover_and_lost_lock() {
    const LEASE_MS: u64 = 1_000;

    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.hold("k", LEASE_MS, false);
    h.logs.clear();

    // The active node restarts, and its standby takes over.
    h.disconnect(0);
    h.reply(1, "N b:1");
    h.accept_as(0, "standby", "b:1", "a:1,b:1");
    let logs: Vec<_> = h
        .logs
        .iter()
        .map(|r| (r.level, r.message.as_str()))
        .collect();
    assert_eq!(
        logs,
        [
            (
                LogLevel::Warn,
                "connection lost: connection reset (server a:1)"
            ),
            (LogLevel::Info, "active node changed (server b:1)"),
            (LogLevel::Info, "connection restored (server a:1)"),
        ]
    );

    // The loss is due after seven eighths of the lease.
    h.advance(LEASE_MS * MS * 9 / 10);
    let lost = h.logs.pop().unwrap();
    assert_eq!((lost.level, lost.event), (LogLevel::Warn, "lock_lost"));
    assert_eq!(lost.key.unwrap(), b"k");
    assert_eq!(lost.token, Some(token(100)));
}

/// Lets three attempts to reach the standby end in `fail`, and returns the warnings.
fn warnings_about_standby(fail: impl Fn(&mut Harness)) -> Vec<String> {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    for _ in 0..3 {
        fail(&mut h);
        // The next dial has started by then, and has not timed out yet.
        h.advance_alive(RECONNECT_INTERVAL + SECOND);
    }

    let warnings = h.logs.drain(..).filter(|log| log.level == LogLevel::Warn);
    warnings.map(|log| log.message).collect()
}

#[test]
fn standby_that_rejects_the_login_warns_once() {
    const NO_WARNINGS: [&str; 0] = [];

    let reject = |code| {
        warnings_about_standby(|h| {
            h.connect(1);
            h.reply(1, &format!("E H - {code} no"));
        })
    };

    let expected = "cannot connect: server rejected the connection: auth: no (server b:1)";
    assert_eq!(reject("auth"), [expected]);

    // A full or unreachable standby is no misconfiguration.
    assert_eq!(reject("busy"), NO_WARNINGS);
    assert_eq!(warnings_about_standby(|h| h.refuse(1)), NO_WARNINGS);
}

#[test]
fn standby_that_fails_tls_warns_once_unless_interrupted() {
    use std::io::ErrorKind::{InvalidData, TimedOut, UnexpectedEof};

    // `InvalidData` stands for a mismatch, such as an untrusted certificate.
    for (kind, expected) in [(InvalidData, 1), (TimedOut, 0), (UnexpectedEof, 0)] {
        let warnings = warnings_about_standby(|h| {
            let error = ConnectionError::tls("failed", kind.into());
            let id = h.sockets[&1].id;
            h.session.handle_disconnected(id, error, h.now);
            h.pump();
        });
        assert_eq!(warnings.len(), expected, "{kind}");
    }
}

#[test]
fn drop_logs_lock_that_was_taken() {
    for (reply, expected) in [("ok", &[][..]), ("stale", &["lock_lost"])] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 60_000, false).lock;

        h.session.drop_lock(lock, h.now);
        h.pump();
        let (slot, line) = h.all_lines().pop().unwrap();
        h.reply(slot, &format!("R k {reply} {}", tag(&line)));

        let warnings = h.logs.iter().filter(|log| log.level == LogLevel::Warn);
        let events: Vec<_> = warnings.map(|log| log.event).collect();
        assert_eq!(events, expected, "{reply}");
    }
}

impl Harness {
    /// Describes the `acquire` and `release` records. A missing token is 0.
    pub(super) fn timings(&self) -> Vec<String> {
        let describe = |record: &crate::LogRecord| {
            let (outcome, duration) = record.outcome.zip(record.duration)?;
            assert_eq!(record.level, LogLevel::Debug);
            let event = record.event;
            let key = record.key.as_ref()?.escape_ascii();
            let token = record.token.map_or(0, Token::get);
            Some(format!("{event} {key} {outcome} {token} {duration:?}"))
        };
        self.logs.iter().filter_map(describe).collect()
    }
}

#[test]
fn logs_the_wait_of_an_acquire_that_fails() {
    for (wait, reply, outcome) in [
        (Wait::No, Some("T k #1"), "not_acquired"),
        (wait_ms(50), Some("T k #1"), "timeout"),
        (Wait::Forever, Some("E A k conflict #1 text"), "failed"),
        (Wait::Forever, None, "cancelled"),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let Command::Acquire { key, mut options } = acquire("k", 30_000, wait) else {
            unreachable!()
        };
        options.log = true;
        let call = h.submit(Command::Acquire { key, options });

        // The call ends after 50 ms, by a reply or else by a cancellation.
        let (slot, _) = h.all_lines().pop().expect("an acquire");
        h.advance(50 * MS);
        match reply {
            Some(reply) => h.reply(slot, reply),
            None => h.cancel(call),
        }

        assert_eq!(h.timings(), [format!("acquire k {outcome} 0 50ms")]);
    }
}

#[test]
fn logs_no_acquire_or_release_by_default() {
    let mut h = Harness::connected(&["a:1"]);
    h.logs.clear();

    let target = Target::Key(Key::new(b"k").expect("a key"));
    let command = AcquireOptions::default().command(target).unwrap();
    let call = h.submit(command);
    let (slot, line) = h.all_lines().pop().expect("an acquire");
    h.reply(slot, &format!("A k 100 {}", tag(&line)));
    let lock = h.grant(call).lock;

    // A release would be logged when it starts, so it needs no reply.
    h.submit(Command::ReleaseLock { lock });
    assert_eq!(h.logs, []);
}
