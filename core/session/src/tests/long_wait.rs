//! The warnings that explain a long wait, and the checks of the holders behind them (Locks 7).
//!
//! A waiting client checks the holders after 5 s, and whenever the wait has doubled. A check is the
//! request `B key limit`, which is answered with a row `b` for each holder and a final
//! `B key count`. A row starts with `b key token remaining waiters name address`.

use super::*;
use fairlock_protocol::{Mode, Permits};
use std::ops::RangeInclusive;

/// The least time between two warnings that explain a wait.
const WAIT_WARNING_INTERVAL: Micros = 60 * SECOND;
/// A lease that outlasts every test.
const LONG_LEASE_MS: u64 = 600_000;
/// A limited wait that outlasts every test.
const BOUNDED_WAIT: Wait = Wait::For(Millis(600_000));
/// A time well past the only chance of a wait to log a `self_wait` warning.
const PAST_SELF_WAIT: Micros = 4 * WAIT_WARNING;
/// The limit that a check requests, as it appears in the request.
const MAX_HOLDERS: &str = "100";

/// Returns a campaign for `k` with an unlimited wait.
fn campaign() -> Command {
    Command::Campaign {
        key: Key::new(b"k").expect("a key"),
        options: plain_options(30_000, Wait::Forever),
    }
}

/// Advances time while the server answers pings, and discards all other requests.
fn keep_waiting(h: &mut Harness, time: Micros) {
    h.advance_alive(time);
    h.all_lines();
}

/// Checks that there have been `count` warnings of a `self_wait` so far, all about `k`.
#[track_caller]
fn assert_self_waits(h: &Harness, count: usize) {
    let logs = Vec::from_iter(h.logs.iter().filter(|log| log.event == "self_wait"));
    assert_eq!(logs.len(), count);
    for log in logs {
        assert!(log.message.contains(r#"(key "k")"#), "{}", log.message);
    }
}

/// Runs through the given `seconds` of a wait, and returns the second of each check of the holders.
///
/// The server answers pings, and lists one holder for each of `states`. A holder is named after its
/// state, so that a warning shows which one it describes.
fn serve_checks(h: &mut Harness, seconds: RangeInclusive<u64>, states: &[&str]) -> Vec<u64> {
    let mut checks = Vec::new();
    for second in seconds {
        h.advance_alive(SECOND);
        for (slot, line) in h.all_lines() {
            let fields: Vec<_> = line.split(' ').collect();
            let ["B", key, MAX_HOLDERS, "quiet=1", tag] = fields[..] else {
                continue;
            };

            checks.push(second);
            for state in states {
                let row = format!("b {key} 7 22 1 {state} b:1 age=8 state={state} {tag}");
                h.reply(slot, &row);
            }
            h.reply(slot, &format!("B {key} {} {tag}", states.len()));
        }
    }
    checks
}

/// Returns the messages of all warnings so far.
fn warnings(h: &Harness) -> Vec<&str> {
    let warnings = h.logs.iter().filter(|log| log.level == LogLevel::Warn);
    warnings.map(|log| log.message.as_str()).collect()
}

#[test]
fn wait_for_own_lock_warns_once_a_minute() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", LONG_LEASE_MS, false);
    for key in ["k", "k", "other"] {
        h.acquire(key, Wait::Forever);
    }

    // One warning covers both waiters for `k`.
    keep_waiting(&mut h, WAIT_WARNING - SECOND);
    assert_self_waits(&h, 0);
    keep_waiting(&mut h, SECOND);
    assert_self_waits(&h, 1);

    // The limit also applies to other keys.
    h.hold("second", LONG_LEASE_MS, false);
    h.acquire("second", Wait::Forever);
    keep_waiting(&mut h, WAIT_WARNING_INTERVAL - WAIT_WARNING - SECOND);
    assert_self_waits(&h, 1);

    // A wait has only one chance to warn, after `WAIT_WARNING`. Start two, a second apart.
    h.acquire("k", Wait::Forever);
    keep_waiting(&mut h, SECOND);
    h.acquire("k", Wait::Forever);

    // The first is due a second before the interval ends, and the second exactly at its end.
    keep_waiting(&mut h, WAIT_WARNING - SECOND);
    assert_self_waits(&h, 1);
    keep_waiting(&mut h, SECOND);
    assert_self_waits(&h, 2);
}

#[test]
fn campaign_for_own_key_is_not_a_self_wait() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", LONG_LEASE_MS, false);

    h.submit(campaign());
    let (_, request) = h.all_lines().remove(0);
    assert_eq!(request, "A k 30 0 campaign=1 #2");

    keep_waiting(&mut h, PAST_SELF_WAIT);
    assert_self_waits(&h, 0);
}

/// The tasks of one client routinely wait for each other's permits.
#[test]
fn wait_for_own_permit_is_not_a_self_wait() {
    let only_permit = Command::Acquire {
        key: Key::new(b"k").expect("a key"),
        options: AcquireRequest {
            mode: Mode::Permit(Permits::new(1, 1).unwrap()),
            ..plain_options(LONG_LEASE_MS, Wait::Forever)
        },
    };

    let mut h = Harness::connected(&["a:1"]);
    let call = h.submit(only_permit.clone());
    let (slot, line) = h.all_lines().pop().unwrap();
    h.reply(slot, &format!("A k 1 {}", tag(&line)));
    h.grant(call);

    h.submit(only_permit);
    keep_waiting(&mut h, PAST_SELF_WAIT);
    assert_self_waits(&h, 0);
}

#[test]
fn wait_for_disconnected_holder_repeats_its_warning_after_the_rate_limit() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    let states = ["held", "disconnected", "disconnected"];
    let warning = "waiting for a lock held by \"disconnected\" at b:1 for 8.0s (disconnected; its \
                   lease ends in 22.0s) (key \"k\")";

    // The checks at 10, 20 and 40 s are skipped, because a warning is allowed only once a minute.
    let checks = serve_checks(&mut h, 1..=79, &states);
    assert_eq!(checks, [5]);
    assert_eq!(warnings(&h), [warning]);

    // The check at 80 s is the first that may warn again.
    let checks = serve_checks(&mut h, 80..=80, &states);
    assert_eq!(checks, [80]);
    assert_eq!(warnings(&h), [warning, warning]);
}

#[test]
fn wait_is_quiet_until_the_holder_disconnects() {
    // A user who may not inspect the key gets an empty list.
    for states in [&["held"][..], &["released"], &[]] {
        let mut h = Harness::connected(&["a:1"]);
        h.acquire("k", Wait::Forever);

        let checks = serve_checks(&mut h, 1..=39, states);
        assert_eq!(checks, [5, 10, 20]);
        assert_eq!(warnings(&h), [""; 0]);

        // The holder disconnects just before the next check. The wait has become long by then, but
        // the warning must be about the holder.
        serve_checks(&mut h, 40..=40, &["disconnected"]);
        assert_eq!(warnings(&h).len(), 1);
        assert!(warnings(&h)[0].starts_with("waiting for a lock held by"));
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
        serve_checks(&mut h, 1..=40, states);
        let warning = format!(r#"still waiting after 40s for a lock{holder} (key "k")"#);
        assert_eq!(warnings(&h), [warning.as_str()]);

        // The rate limit skips the check at 80 s. The next one would be allowed to warn again.
        let checks = serve_checks(&mut h, 41..=160, states);
        assert_eq!(checks, [160]);
        assert_eq!(warnings(&h), [warning.as_str()]);
    }
}

/// Waits that start together check the holders at the same times. If the limit of one check per
/// second applied to all of them, the bounded wait, which has nothing to report, would take every
/// check, and no long wait would ever be reported.
#[test]
fn quiet_wait_does_not_take_the_check_of_a_long_wait() {
    const UNLIMITED_WAITS: usize = 100;

    let mut h = Harness::connected(&["a:1"]);
    h.acquire("bounded", BOUNDED_WAIT);
    for key in 0..UNLIMITED_WAITS {
        h.acquire(&format!("k{key}"), Wait::Forever);
    }

    // At 40 s, the bounded wait checks first, and then one of the unlimited waits. None of the
    // others follows in the next seconds.
    let checks = serve_checks(&mut h, 1..=45, &["held"]);
    assert_eq!(checks, [5, 10, 20, 40, 40]);
    assert_eq!(warnings(&h).len(), 1);
}

#[test]
fn rate_limit_postpones_the_warning_of_a_long_wait() {
    let mut h = Harness::connected(&["a:1"]);
    h.hold("k", LONG_LEASE_MS, false);
    h.acquire("k", Wait::Forever);

    // The warning at 5 s starts the rate limit.
    keep_waiting(&mut h, WAIT_WARNING);
    assert_self_waits(&h, 1);
    h.logs.clear();

    // The wait becomes long at 40 s. The next check that may warn is at 80 s.
    let checks = serve_checks(&mut h, 6..=80, &["held"]);
    assert_eq!(checks, [80]);
    let events: Vec<_> = h.logs.iter().map(|log| log.event).collect();
    assert_eq!(events, ["long_wait"]);
}

#[test]
fn campaign_and_bounded_wait_for_live_holder_are_quiet() {
    for command in [campaign(), acquire("k", 30_000, BOUNDED_WAIT)] {
        let mut h = Harness::connected(&["a:1"]);
        h.submit(command);

        // An unlimited wait for a lock would warn at 40 s.
        let checks = serve_checks(&mut h, 1..=80, &["held"]);
        assert_eq!(checks, [5, 10, 20, 40, 80]);
        assert_eq!(warnings(&h), [""; 0]);
    }
}

#[test]
fn campaign_warns_of_a_disconnected_leader() {
    let mut h = Harness::connected(&["a:1"]);
    h.submit(campaign());
    serve_checks(&mut h, 1..=5, &["disconnected"]);
    assert_eq!(warnings(&h).len(), 1);
    assert!(warnings(&h)[0].starts_with(r#"waiting for a lock held by "disconnected""#));
}

#[test]
fn many_waiters_check_holders_once_a_second() {
    const BATCHES: u64 = 10;
    // All waits together stay below `MAX_IN_FLIGHT`, which is 1000 in tests.
    const WAITS_PER_BATCH: u64 = 90;

    // The waits start in the first 2 s.
    let mut h = Harness::connected(&["a:1"]);
    for batch in 0..BATCHES {
        for number in 0..WAITS_PER_BATCH {
            h.acquire(&format!("k{batch}-{number}"), Wait::Forever);
        }
        h.advance_alive(2 * SECOND / BATCHES);
    }

    // Their first checks are due between 5 s and 7 s, and their second checks from 10 s on.
    let checks = serve_checks(&mut h, 3..=9, &["held"]);
    assert_eq!(checks, [5, 6]);
}

#[test]
fn holder_check_that_fails_or_comes_too_late_is_ignored() {
    // The wait ends when the first check times out, so no second check starts. Unless the server
    // answers the acquire, it then stays in flight for `REPLY_GRACE`.
    let wait = wait_ms((WAIT_WARNING + HOLDER_CHECK_TIMEOUT) / MS);

    // `#1` is the tag of the acquire, and `TAG` stands for that of the check.
    let row = "b k 7 22 1 w b:1 age=8 state=disconnected TAG";
    for (case, replies, in_flight) in [
        ("refused", &["E B k denied TAG no"][..], 1),
        ("unanswered", &[], 1),
        ("answered after the wait", &["T k #1", row, "B k 1 TAG"], 0),
    ] {
        let mut h = Harness::connected(&["a:1"]);
        h.acquire("k", wait);
        h.advance_alive(WAIT_WARNING);
        let (slot, line) = h.all_lines().pop().unwrap();
        assert_eq!(line, format!("B k {MAX_HOLDERS} quiet=1 {}", tag(&line)));

        for reply in replies {
            h.reply(slot, &reply.replace("TAG", tag(&line)));
        }

        h.advance_alive(HOLDER_CHECK_TIMEOUT);
        assert_eq!(h.all_lines(), [], "{case}");
        assert_eq!(h.session.in_flight(), in_flight, "{case}");
        assert_eq!(warnings(&h), [""; 0], "{case}");
    }
}
