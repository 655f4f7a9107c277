//! The log records that applications see.

use super::*;

#[test]
fn logs_disconnect_failover_and_lost_lock() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.hold("k", 1_000, false);
    h.logs.clear();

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
    h.advance(900 * MS);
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
        h.advance_alive(RECONNECT_INTERVAL + SECOND);
    }

    let warnings = h.logs.drain(..).filter(|log| log.level == LogLevel::Warn);
    warnings.map(|log| log.message).collect()
}

#[test]
fn standby_that_rejects_the_login_warns_once() {
    let reject = |code| {
        warnings_about_standby(|h| {
            h.connect(1);
            h.reply(1, &format!("E H - {code} no"));
        })
    };

    let expected = "cannot connect: server rejected the connection: auth: no (server b:1)";
    assert_eq!(reject("auth"), [expected]);
    assert_eq!(reject("busy"), [""; 0]);
    assert_eq!(warnings_about_standby(|h| h.refuse(1)), [""; 0]);
}

#[test]
fn standby_that_fails_tls_warns_once_unless_interrupted() {
    use std::io::ErrorKind::{InvalidData, TimedOut, UnexpectedEof};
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
    for (reply, warnings) in [("ok", 0), ("stale", 1)] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold("k", 60_000, false).lock;

        h.session.drop_lock(lock, h.now);
        h.pump();
        let (slot, line) = h.all_lines().pop().unwrap();
        h.reply(slot, &format!("R k {reply} {}", tag(&line)));

        let logs = h.logs.iter().filter(|log| log.level == LogLevel::Warn);
        assert_eq!(logs.count(), warnings);
    }
}

/// Advances by `seconds` while the server answers pings, and counts the new `self_wait` warnings.
fn self_waits_after(h: &mut Harness, seconds: u64) -> usize {
    for _ in 0..seconds {
        h.advance(SECOND);
        for (slot, line) in h.all_lines() {
            if line.starts_with('P') {
                h.reply(slot, &line);
            }
        }
    }

    let logs = h.logs.drain(..).filter(|log| log.event == "self_wait");
    logs.inspect(|log| assert!(log.message.contains(r#"(key "k")"#)))
        .count()
}

#[test]
fn wait_for_own_lock_warns_once_a_minute() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", 600_000, false);
    for key in ["k", "k", "other"] {
        h.acquire(key, Wait::Forever);
    }

    // The warning is due after 5 s, and covers both waiters.
    assert_eq!(self_waits_after(&mut h, 4), 0);
    assert_eq!(self_waits_after(&mut h, 1), 1);

    // Another wait is not reported within the next minute.
    h.hold("second", 600_000, false);
    h.acquire("second", Wait::Forever);
    assert_eq!(self_waits_after(&mut h, 55), 0);

    h.acquire("k", Wait::Forever);
    assert_eq!(self_waits_after(&mut h, 5), 1);
}

#[test]
fn campaign_for_own_key_does_not_warn() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", 600_000, false);

    let Command::Acquire { key, options } = acquire("k", 30_000, Wait::Forever) else {
        unreachable!()
    };
    h.submit(Command::Campaign { key, options });

    let (_, request) = &h.all_lines()[0];
    assert_eq!(request, "A k 30 0 campaign=1 #2");
    assert_eq!(self_waits_after(&mut h, 20), 0);
}

#[test]
fn wait_for_permit_does_not_warn() {
    let mut h = Harness::connected(&["a:1"]);
    let mut command = acquire("k", 600_000, Wait::Forever);
    if let Command::Acquire { options, .. } = &mut command {
        options.mode =
            fairlock_protocol::Mode::Permit(fairlock_protocol::Permits::new(1, 1).unwrap());
    }

    let call = h.submit(command.clone());
    let (slot, line) = h.all_lines().pop().unwrap();
    h.reply(slot, &format!("A k 1 {}", tag(&line)));
    h.grant(call);

    h.submit(command);
    assert_eq!(self_waits_after(&mut h, 10), 0);
}

/// Advances by `seconds` while the server answers pings, and answers each `B` with one holder for
/// each of `states`. Returns the seconds at which a `B` was sent.
fn holder_checks(h: &mut Harness, seconds: u64, states: &[&str]) -> Vec<u64> {
    let mut times = Vec::new();
    for second in 1..=seconds {
        h.advance_alive(SECOND);
        for (slot, line) in h.all_lines() {
            let ["B", key, "100", "quiet=1", tag] = line.split(' ').collect::<Vec<_>>()[..] else {
                continue;
            };

            times.push(second);
            for state in states {
                let row = format!("b {key} 7 22 1 {state} b:1 age=8 state={state} {tag}");
                h.reply(slot, &row);
            }
            h.reply(slot, &format!("B {key} {} {tag}", states.len()));
        }
    }
    times
}

fn warnings(h: &mut Harness) -> Vec<String> {
    let warnings = h.logs.drain(..).filter(|log| log.level == LogLevel::Warn);
    warnings.map(|log| log.message).collect()
}

#[test]
fn wait_for_disconnected_holder_warns_once_a_minute() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    let states = ["held", "disconnected", "disconnected"];

    assert_eq!(holder_checks(&mut h, 79, &states), [5]);
    let warning = "waiting for a lock held by \"disconnected\" at b:1 for 8.0s (disconnected; its \
                   lease ends in 22.0s) (key \"k\")";
    assert_eq!(warnings(&mut h), [warning]);

    // The checks at 10, 20 and 40 s are skipped, because a warning is allowed only once a minute.
    // The check at 80 s is the first that may warn again.
    assert_eq!(holder_checks(&mut h, 1, &states), [1]);
    assert_eq!(warnings(&mut h), [warning]);
}

#[test]
fn wait_is_quiet_until_the_holder_disconnects() {
    // A user who may not inspect the key gets an empty list.
    for states in [&["held"][..], &["released"], &[]] {
        let mut h = Harness::connected(&["a:1"]);
        h.acquire("k", Wait::Forever);
        // The holders are checked after 5 s, and whenever the wait has doubled.
        assert_eq!(holder_checks(&mut h, 39, states), [5, 10, 20]);
        assert_eq!(warnings(&mut h), [""; 0]);

        holder_checks(&mut h, 1, &["disconnected"]);
        assert_eq!(warnings(&mut h).len(), 1);
    }
}

#[test]
fn unlimited_wait_warns_once() {
    for (states, holder) in [
        (
            &["held", "released"][..],
            r#" held by "held" at b:1 for 8.0s"#,
        ),
        (&[], ""),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        h.acquire("k", Wait::Forever);

        // An unlimited wait counts as long after 40 s.
        holder_checks(&mut h, 40, states);
        let warning = format!(r#"still waiting after 40s for a lock{holder} (key "k")"#);
        assert_eq!(warnings(&mut h), [warning]);

        // The next check is 160 s into the wait, when a warning is allowed again.
        assert_eq!(holder_checks(&mut h, 120, states), [120]);
        assert_eq!(warnings(&mut h), [""; 0]);
    }
}

#[test]
fn quiet_wait_does_not_take_the_check_of_a_long_wait() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("bounded", wait_ms(600_000));
    for key in 0..100 {
        h.acquire(&format!("k{key}"), Wait::Forever);
    }

    // At 40 s, the bounded wait checks first, and then one of the unlimited waits.
    assert_eq!(holder_checks(&mut h, 45, &["held"]), [5, 10, 20, 40, 40]);
    assert_eq!(warnings(&mut h).len(), 1);
}

#[test]
fn rate_limit_postpones_the_warning_of_a_long_wait() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", 600_000, false);
    h.acquire("k", Wait::Forever);
    assert_eq!(self_waits_after(&mut h, 5), 1);

    // The wait becomes long at 40 s. The next check that may warn is at 80 s.
    assert_eq!(holder_checks(&mut h, 75, &["held"]), [75]);
    let events: Vec<_> = h.logs.iter().map(|log| log.event).collect();
    assert_eq!(events, ["long_wait"]);
}

#[test]
fn campaign_and_bounded_wait_for_live_holder_are_quiet() {
    let Command::Acquire { key, options } = acquire("k", 30_000, Wait::Forever) else {
        unreachable!()
    };
    let bounded = acquire("k", 30_000, wait_ms(600_000));
    for command in [Command::Campaign { key, options }, bounded] {
        let mut h = Harness::connected(&["a:1"]);
        h.submit(command);
        assert_eq!(holder_checks(&mut h, 80, &["held"]), [5, 10, 20, 40, 80]);
        assert_eq!(warnings(&mut h), [""; 0]);
    }
}

#[test]
fn campaign_warns_of_a_disconnected_leader() {
    let mut h = Harness::connected(&["a:1"]);
    let Command::Acquire { key, options } = acquire("k", 30_000, Wait::Forever) else {
        unreachable!()
    };
    h.submit(Command::Campaign { key, options });
    holder_checks(&mut h, 5, &["disconnected"]);
    assert_eq!(warnings(&mut h).len(), 1);
}

#[test]
fn many_waiters_check_holders_once_a_second() {
    let mut h = Harness::connected(&["a:1"]);
    // Start 900 waits in ten batches, which takes 2 s.
    for key in 0..900 {
        h.acquire(&format!("k{key}"), Wait::Forever);
        if key % 90 == 89 {
            h.advance_alive(200 * MS);
        }
    }

    // The checks are 5 s and 6 s after the first batch, which was 2 s ago.
    assert_eq!(holder_checks(&mut h, 7, &["held"]), [3, 4]);
}

#[test]
fn holder_check_that_fails_or_comes_too_late_is_ignored() {
    let row = "b k 7 22 1 w b:1 age=8 state=disconnected #2";
    for (replies, waiting) in [
        (&["E B k denied #2 no"][..], 1),
        (&[], 1),
        (&["T k #1", row, "B k 1 #2"], 0),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        h.acquire("k", wait_ms(10_000));
        h.advance_alive(WAIT_WARNING);
        let (slot, line) = h.all_lines().pop().unwrap();
        assert_eq!(line, format!("B k 100 quiet=1 {}", tag(&line)));

        for reply in replies {
            h.reply(slot, &reply.replace("#2", tag(&line)));
        }

        h.advance_alive(HOLDER_CHECK_TIMEOUT);
        assert_eq!(h.all_lines(), []);
        assert_eq!(h.session.in_flight(), waiting);
        assert_eq!(warnings(&mut h), [""; 0]);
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
        (Wait::No, Some("T k"), "not_acquired"),
        (wait_ms(50), Some("T k"), "timeout"),
        (Wait::Forever, Some("E A k conflict"), "failed"),
        (Wait::Forever, None, "cancelled"),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        let Command::Acquire { key, mut options } = acquire("k", 30_000, wait) else {
            unreachable!()
        };
        options.log = true;
        let call = h.submit(Command::Acquire { key, options });

        let (slot, line) = h.all_lines().pop().unwrap();
        h.advance(50 * MS);
        match reply {
            Some("T k") => h.reply(slot, &format!("T k {}", tag(&line))),
            Some(error) => h.reply(slot, &format!("{error} {} text", tag(&line))),
            None => h.cancel(call),
        }

        assert_eq!(h.timings(), [format!("acquire k {outcome} 0 50ms")]);
    }
}

#[test]
fn logs_no_acquire_or_release_by_default() {
    let mut h = Harness::connected(&["a:1"]);
    h.logs.clear();
    let lock = h.hold("k", 30_000, false).lock;
    h.submit(Command::ReleaseLock { lock });
    assert_eq!(h.logs, []);
}
