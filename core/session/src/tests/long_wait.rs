//! The warnings that explain a long wait, and the checks of the holders behind them (Locks 7).

use super::*;

/// The least time between two warnings that explain a wait.
const WAIT_WARNING_INTERVAL: Micros = 60 * SECOND;

/// Returns a campaign for `k` with an unlimited wait.
fn campaign() -> Command {
    let Command::Acquire { key, options } = acquire("k", 30_000, Wait::Forever) else {
        unreachable!()
    };
    Command::Campaign { key, options }
}

/// Advances by `time`, in whole seconds, while the server answers pings. Counts the new `self_wait`
/// warnings, which must concern `k`.
fn self_waits_after(h: &mut Harness, time: Micros) -> usize {
    for _ in 0..time / SECOND {
        h.advance(SECOND);
        for (slot, line) in h.all_lines() {
            if line.starts_with('P') {
                h.reply(slot, &line);
            }
        }
    }

    let logs = h.logs.drain(..).filter(|log| log.event == "self_wait");
    let messages: Vec<_> = logs.map(|log| log.message).collect();
    for message in &messages {
        assert!(message.contains(r#"(key "k")"#), "{message}");
    }
    messages.len()
}

#[test]
fn wait_for_own_lock_warns_once_a_minute() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", 600_000, false);
    for key in ["k", "k", "other"] {
        h.acquire(key, Wait::Forever);
    }

    // One warning covers both waiters for `k`.
    assert_eq!(self_waits_after(&mut h, WAIT_WARNING - SECOND), 0);
    assert_eq!(self_waits_after(&mut h, SECOND), 1);

    // The limit also applies to other keys.
    h.hold("second", 600_000, false);
    h.acquire("second", Wait::Forever);
    let until_next_wait = WAIT_WARNING_INTERVAL - WAIT_WARNING - SECOND;
    assert_eq!(self_waits_after(&mut h, until_next_wait), 0);

    // A wait has only one chance to warn, after `WAIT_WARNING`. Start two, a second apart.
    h.acquire("k", Wait::Forever);
    assert_eq!(self_waits_after(&mut h, SECOND), 0);
    h.acquire("k", Wait::Forever);

    // The first is due a second before the interval ends, and the second exactly at its end.
    assert_eq!(self_waits_after(&mut h, WAIT_WARNING - SECOND), 0);
    assert_eq!(self_waits_after(&mut h, SECOND), 1);
}

#[test]
fn campaign_for_own_key_does_not_warn() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", 600_000, false);

    h.submit(campaign());

    let (_, request) = &h.all_lines()[0];
    assert_eq!(request, "A k 30 0 campaign=1 #2");
    assert_eq!(self_waits_after(&mut h, 4 * WAIT_WARNING), 0);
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
    assert_eq!(self_waits_after(&mut h, 2 * WAIT_WARNING), 0);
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
fn wait_for_disconnected_holder_repeats_its_warning_after_the_rate_limit() {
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

/// Waits that start together check the holders at the same times. If the limit of one check per
/// second applied to all of them, the bounded wait, which has nothing to report, would take every
/// check, and no long wait would ever be reported.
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
    assert_eq!(self_waits_after(&mut h, WAIT_WARNING), 1);

    // The wait becomes long at 40 s. The next check that may warn is at 80 s.
    assert_eq!(holder_checks(&mut h, 75, &["held"]), [75]);
    let events: Vec<_> = h.logs.iter().map(|log| log.event).collect();
    assert_eq!(events, ["long_wait"]);
}

#[test]
fn campaign_and_bounded_wait_for_live_holder_are_quiet() {
    let bounded = acquire("k", 30_000, wait_ms(600_000));
    for command in [campaign(), bounded] {
        let mut h = Harness::connected(&["a:1"]);
        h.submit(command);
        assert_eq!(holder_checks(&mut h, 80, &["held"]), [5, 10, 20, 40, 80]);
        assert_eq!(warnings(&mut h), [""; 0]);
    }
}

#[test]
fn campaign_warns_of_a_disconnected_leader() {
    let mut h = Harness::connected(&["a:1"]);
    h.submit(campaign());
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
    // The wait ends when the first check times out, so no second check starts. Unless the server
    // answers the acquire, it then stays in flight for `REPLY_GRACE`.
    let wait = wait_ms((WAIT_WARNING + HOLDER_CHECK_TIMEOUT) / MS);

    // `#1` is the tag of the acquire, and `#2` stands for that of the check.
    let row = "b k 7 22 1 w b:1 age=8 state=disconnected #2";
    for (case, replies, in_flight) in [
        ("refused", &["E B k denied #2 no"][..], 1),
        ("unanswered", &[], 1),
        ("answered after the wait", &["T k #1", row, "B k 1 #2"], 0),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        h.acquire("k", wait);
        h.advance_alive(WAIT_WARNING);
        let (slot, line) = h.all_lines().pop().unwrap();
        assert_eq!(line, format!("B k 100 quiet=1 {}", tag(&line)));

        for reply in replies {
            h.reply(slot, &reply.replace("#2", tag(&line)));
        }

        h.advance_alive(HOLDER_CHECK_TIMEOUT);
        assert_eq!(h.all_lines(), [], "{case}");
        assert_eq!(h.session.in_flight(), in_flight, "{case}");
        assert_eq!(warnings(&mut h), [""; 0], "{case}");
    }
}
