//! Frozen servers, slow paths, silent connections and unanswered dials.

use super::*;
use crate::ErrorExt;
use std::collections::VecDeque;

/// Creates a session that is still dialing, with this `retry_for`.
fn retrying_for(millis: u64) -> Harness {
    let retry_for = Duration::from_millis(millis);
    Harness::with(&["a:1"], |config| config.retry_for = retry_for)
}

/// Runs until a call completes, and returns its error and how long that took.
fn failure(h: &mut Harness, call: CallId) -> (Error, Micros) {
    let start = h.now;
    loop {
        if let Some(result) = h.result(call) {
            return (result.expect_err("no reply"), h.now - start);
        }
        assert!(h.now < start + 60 * SECOND, "the call never ends");
        h.advance(MS);
    }
}

/// `WaitTimeout` would tell the caller that someone else holds the key.
#[test]
fn frozen_server_is_not_contention() {
    for wait in [1, 500, 2000, 5000, 20_000] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.acquire("k", wait_ms(wait));

        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed, "{wait}");

        // The call ends after its wait, or when the connection is closed and `retry_for` follows.
        let end_of_wait = wait * MS + REPLY_GRACE;
        assert_eq!(elapsed, end_of_wait.min(SILENCE_TIMEOUT + RETRY_FOR));
    }
}

#[test]
fn frozen_server_fails_attach_and_query_after_five_seconds() {
    let key = Key::new(b"k").expect("a key");
    for command in [attach("k", 100), Command::Inspect { key }] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(command);
        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(elapsed, STALL_AFTER + RETRY_FOR);
    }
}

#[test]
fn error_does_not_understate_silence() {
    // Either connection may have been replaced last when the call fails.
    let mut silences = Vec::new();
    for retry_for in (2000..8000).step_by(500) {
        let mut h = retrying_for(retry_for);
        h.accept_all();
        let call = h.acquire("k", Wait::Forever);

        let (error, _) = failure(&mut h, call);
        let message = error.to_string();
        if let Some((_, rest)) = message.split_once("no response for ") {
            let seconds = rest.split('s').next().unwrap();
            silences.push(Duration::from_secs_f64(seconds.parse().unwrap()));
        }
    }

    // An error may name a later dial instead, but not all of them do.
    let shortest = silences.iter().min().expect("no error names the silence");
    assert!(from_duration(*shortest) >= SILENCE_TIMEOUT, "{silences:?}");
}

/// A round trip just below the longest that an idle connection survives.
const SLOWEST_ROUND_TRIP: Micros = SILENCE_TIMEOUT - PING_INTERVAL - 500 * MS;

/// Runs for `time` on a path that delays the replies to pings and renewals by `round_trip`, and on
/// which no dial succeeds. Returns the other requests.
fn run_slowly(h: &mut Harness, round_trip: Micros, time: Micros) -> Vec<String> {
    let until = h.now + time;
    let mut replies = Vec::new();
    let mut others = Vec::new();
    while h.now < until {
        for (slot, line) in h.all_lines() {
            let reply = match &line[..1] {
                "P" => line,
                "S" | "B" => continue,
                "K" => format!("K held ok {}", tag(&line)),
                _ => {
                    others.push(line);
                    continue;
                }
            };
            replies.push((h.now + round_trip, h.sockets[&slot].id, reply));
        }

        h.advance(50 * MS);
        let now = h.now;
        for (_, id, reply) in replies.extract_if(.., |(due, ..)| *due <= now) {
            if h.session.send_buffer(id).is_some() {
                h.reply(id.slot, &reply);
            }
        }
    }
    others
}

#[test]
fn slow_path_costs_neither_position_nor_lock() {
    // Each of these makes every pong late, so the connections keep stalling.
    for round_trip in [
        STALL_DELAY + 100 * MS,
        STALL_AFTER + 500 * MS,
        SLOWEST_ROUND_TRIP,
    ] {
        for servers in [&["a:1"][..], &["a:1", "b:1"]] {
            let mut h = Harness::new(servers);
            h.accept(0);
            let role = if servers.len() > 1 {
                "standby"
            } else {
                "active"
            };
            h.accept_as(1, role, "a:1", &servers.join(","));
            let established = [0, 1].map(|slot| h.sockets[&slot].id);

            h.hold("held", 30_000, true);
            let calls = ["k", "l"].map(|key| h.acquire(key, Wait::Forever));

            let requests = run_slowly(&mut h, round_trip, 60 * SECOND);
            assert_eq!(requests.len(), 2, "nothing is resent: {requests:?}");
            assert_eq!(calls.map(|call| h.result(call)), [None, None]);
            assert_eq!([0, 1].map(|slot| h.sockets[&slot].id), established);
            assert_eq!(h.lost, []);

            // Apart from the first two dials, each server gets at most one per reconnect interval.
            let intervals = (60 * SECOND / RECONNECT_INTERVAL) as usize;
            assert!(h.dials[2..].len() <= servers.len() * intervals);
        }
    }
}

#[test]
fn try_gets_late_reply() {
    let mut h = Harness::impatient(&["a:1"]);
    let call = h.acquire("k", Wait::No);

    // Even without `retry_for`, the call stays on a stalled connection for `STALL_DELAY`.
    h.advance(STALL_AFTER + STALL_DELAY / 2);
    h.reply(1, "A k 100 #1");
    h.grant(call);
}

#[test]
fn waiter_outlasts_pause_of_server() {
    // The pause starts anywhere between two pings.
    for queued_for in (0..2000).step_by(100) {
        let mut h = Harness::impatient(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);
        h.advance_alive(queued_for * MS);

        // The pause would fail a call that may not wait, but is too short to close a connection.
        h.advance(STALL_AFTER + STALL_DELAY + 500 * MS);
        assert_eq!(h.result(call), None);
        assert_eq!(h.resets, 0);
        assert_eq!(h.dials.len(), 3, "one spare connection");

        h.accept_all();
        // Either connection may answer first.
        h.advance_alive(20 * SECOND);
        assert_eq!(h.result(call), None);
        assert_eq!(h.resets, 0);
        assert_eq!(h.sockets.len(), 2, "the spare connection is closed");
    }
}

#[test]
fn idle_client_does_not_dial_slow_server() {
    let mut h = Harness::connected(&["a:1"]);
    run_slowly(&mut h, SLOWEST_ROUND_TRIP, 60 * SECOND);
    assert_eq!(h.dials.len(), 2, "only the first two dials");
}

/// Returns a call whose first attempt is on the stalled connection 1, and its second on 0.
fn moved_call(h: &mut Harness) -> CallId {
    let call = h.acquire("k", Wait::Forever);
    h.advance(STALL_AFTER);
    h.all_lines();
    h.reply(0, "P #3");
    assert_eq!(h.line(0), "A k 30 0 #1.1");
    call
}

/// Runs a call against a Raft leader that needs `commit_time` for each result, and whose pongs wait
/// behind the results on their connection. Returns how long the call took to succeed.
fn run_with_slow_commits(h: &mut Harness, call: CallId, commit_time: Micros) -> Micros {
    let start = h.now;
    let mut queues = BTreeMap::<_, VecDeque<_>>::new();
    loop {
        h.accept_all();
        for (slot, line) in h.all_lines() {
            let (delay, reply) = match &line[..1] {
                "P" => (0, line),
                "A" => (commit_time, format!("A k 100 {}", tag(&line))),
                "D" => (commit_time, format!("D k 101 {}", tag(&line))),
                "I" => (commit_time, format!("I k free 0 {}", tag(&line))),
                "B" => (commit_time, format!("B k 0 {}", tag(&line))),
                opcode => (commit_time, format!("{opcode} k ok {}", tag(&line))),
            };
            let queue = queues.entry(slot).or_default();
            queue.push_back((h.now + delay, reply));
        }

        for (&slot, queue) in &mut queues {
            while queue.front().is_some_and(|(due, _)| *due <= h.now) {
                let (_, reply) = queue.pop_front().expect("a reply");
                h.reply(slot, &reply);
            }
        }

        if let Some(result) = h.result(call) {
            result.expect("a success");
            return h.now - start;
        }
        assert!(h.now < start + 60 * SECOND, "the call never ends");
        h.advance(10 * MS);
    }
}

#[test]
fn slow_commits_do_not_move_a_request_forever() {
    let commit_times = [
        // The connection stalls before the result arrives.
        STALL_AFTER + 500 * MS,
        // The commit also outlasts `retry_for`.
        RETRY_FOR + 500 * MS,
        // More than an eighth of the 30 s lease passes, so a grant needs a confirmation.
        4 * SECOND,
        // A call that may not wait is about to give up.
        STALL_AFTER + RETRY_FOR - 500 * MS,
    ];

    for commit_time in commit_times {
        let key = || Key::new(b"k").expect("a key");
        let commands = [
            acquire("k", 30_000, Wait::No),
            acquire("k", 30_000, Wait::Forever),
            attach("k", 100),
            Command::Inspect { key: key() },
            Command::Release {
                key: key(),
                token: token(100),
                force: false,
            },
        ];

        for command in commands {
            let mut h = Harness::connected(&["a:1"]);
            let call = h.submit(command);
            let elapsed = run_with_slow_commits(&mut h, call, commit_time);
            // The first attempt, the last one, and the renewal of a grant that was delayed.
            assert!(elapsed <= 3 * commit_time);
        }
    }
}

#[test]
fn probe_does_not_shorten_the_time_of_a_call() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("first", Wait::No);
    h.advance(STALL_AFTER - 100 * MS);

    // The first connection is about to stall, and the client then pings the second one at once.
    let call = h.acquire("second", Wait::No);
    // The call still gets its own time to detect a stall, and then `retry_for`.
    h.advance(STALL_AFTER + RETRY_FOR - 100 * MS);
    assert_eq!(h.result(call), None);

    h.advance(100 * MS);
    assert_eq!(h.error(call), ErrorKind::ConnectionFailed);
}

#[test]
fn error_blames_role_of_standby_only_until_it_stalls() {
    // The standby is pinged once the active node has stalled. Only the longer wait lasts until that
    // ping is late too.
    for (wait, standby) in [(500, "not the active node"), (5000, "no reply")] {
        let mut h = Harness::new(&["a:1", "b:1"]);
        h.accept_as(0, "active", "a:1", "a:1,b:1");
        h.accept_as(1, "standby", "a:1", "a:1,b:1");

        let call = h.acquire("k", wait_ms(wait));
        let (error, _) = failure(&mut h, call);
        let message = error.to_string();
        let details = format!("a:1: no reply; b:1: {standby}");
        assert!(message.ends_with(&details), "{message}");
    }
}

#[test]
fn late_grant_on_stalled_connection_is_no_second_grant() {
    for end in ["none", "detach", "exit"] {
        let mut h = Harness::connected(&["a:1"]);
        let call = moved_call(&mut h);
        h.reply(0, "A k 100 #1.1");
        let lock = h.grant(call).lock;

        if end == "detach" {
            h.session.detach_lock(lock, h.now);
        } else if end == "exit" {
            // The cancel keeps the connections open.
            h.acquire("l", Wait::Forever);
            h.submit(Command::Exit);
            h.all_lines();
        }

        h.reply(1, "A k 100 #1");
        assert_eq!(h.all_lines(), [], "{end}");
    }
}

#[test]
fn grant_to_several_attempts_is_released_once() {
    let mut h = Harness::connected(&["a:1"]);
    let call = moved_call(&mut h);

    // More than an eighth of the 30 s lease passes, so the grant needs a confirmation.
    h.now += 4 * SECOND;
    h.reply(1, "A k 100 #1");
    h.reply(0, "A k 100 #1.1");

    h.cancel(call);
    let mut releases = h.all_lines();
    releases.retain(|(_, line)| line.starts_with("R k 100 "));
    assert_eq!(releases.len(), 1, "{releases:?}");
}

#[test]
fn grants_after_cancel_share_a_pending_release() {
    let mut h = Harness::connected(&["a:1"]);
    let call = moved_call(&mut h);
    h.cancel(call);
    h.all_lines();

    h.reply(0, "A k 100 #1.1");
    let release = h.line(0);
    assert!(release.starts_with("R k 100 "), "{release}");

    h.reply(1, "A k 100 #1");
    assert_eq!(h.all_lines(), []);

    // A node that sends the grant after the release may still have it.
    h.reply(0, &format!("R k ok {}", tag(&release)));
    h.reply(1, "A k 100 #1");
    assert!(h.line(0).starts_with("R k 100 "));
}

#[test]
fn spare_connection_to_same_node_is_no_failover() {
    let mut h = Harness::new(&["a:1"]);
    for slot in [0, 1] {
        h.accept_as(slot, "starting", "-", "a:1");
    }

    let call = h.acquire("k", Wait::Forever);
    // The connection stalls, and the client dials a spare one in slot 2.
    h.advance(STALL_AFTER + SECOND);
    h.accept(2);
    let ping = h.line(2);
    h.reply(2, &ping);

    h.reply(1, "A k 100 #1");
    assert_eq!(h.lines(2), ["A k 30 0 #1.1"], "the grant is not released");

    h.reply(2, "A k 100 #1.1");
    h.grant(call);
}

#[test]
fn refused_spare_connection_is_redialed_after_backoff() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);

    // The connection stalls, and the client dials a spare one in slot 2.
    h.advance(STALL_AFTER + SECOND);
    h.refuse(2);

    h.advance(EARLIEST_RECONNECT - 1);
    assert!(!h.sockets.contains_key(&2));

    h.advance(LATEST_RECONNECT - EARLIEST_RECONNECT + 1);
    h.accept(2);
    let ping = h.line(2);
    h.reply(2, &ping);
    assert_eq!(h.line(2), "A k 30 0 #1.1");
}

#[test]
fn spare_connection_stays_open_for_release_after_disconnect() {
    let mut h = Harness::connected(&["a:1"]);
    let mut command = acquire("k", 60_000, Wait::Forever);
    if let Command::Acquire { options, .. } = &mut command {
        options.release_after_disconnect = Some(Millis(100));
    }
    let call = h.submit(command);

    // The grant arrives on a spare connection. Closing that would start the option's timer.
    h.advance(STALL_AFTER + SECOND);
    h.accept(2);
    let ping = h.line(2);
    h.reply(2, &ping);
    h.reply(2, "A k 100 #1.1");
    h.grant(call);

    h.advance_alive(20 * SECOND);
    assert_eq!(h.lost, []);
}

#[test]
fn cancel_covers_attempt_on_stalled_connection() {
    let mut h = Harness::connected(&["a:1"]);
    let call = moved_call(&mut h);
    h.cancel(call);
    // The server drops the attempts below this one, whenever they arrive.
    assert_eq!(h.all_lines(), [(0, "C k #1.2".to_owned())]);
}

/// What a process observes, in order, when it resumes after a pause.
#[derive(Clone, Copy, Debug)]
enum Resumption {
    CallThenDisconnect,
    Disconnect,
    CallOnly,
}

/// Pauses and resumes the process, and returns whether the session has logged a warning.
fn warns_after_pause(mut h: Harness, pause: Micros, resumption: Resumption) -> bool {
    let disconnect = |h: &mut Harness| {
        h.reply(0, "N a:1");
        h.disconnect(0);
        h.disconnect(1);
    };

    h.now += pause;
    match resumption {
        Resumption::CallThenDisconnect => {
            h.acquire("l", Wait::Forever);
            disconnect(&mut h);
        }
        Resumption::Disconnect => disconnect(&mut h),
        Resumption::CallOnly => {
            h.acquire("l", Wait::Forever);
        }
    }

    h.advance(MS);
    h.logs.iter().any(|log| log.level == LogLevel::Warn)
}

/// The server closes a connection after `MAX_SILENCE`, which costs an idle client nothing.
#[test]
fn lost_connection_warns_unless_idle_process_slept_past_the_idle_timeout() {
    use Resumption::{CallOnly, CallThenDisconnect, Disconnect};
    let long = MAX_SILENCE + 5 * SECOND;
    let short = MAX_SILENCE / 5;
    let idle = || Harness::connected(&["a:1"]);
    let waiting = || {
        let mut h = idle();
        h.acquire("k", Wait::Forever);
        h
    };

    for resumption in [CallThenDisconnect, Disconnect, CallOnly] {
        assert!(
            !warns_after_pause(idle(), long, resumption),
            "{resumption:?}"
        );
        assert!(
            warns_after_pause(waiting(), long, resumption),
            "{resumption:?}"
        );
    }

    // A short pause explains no disconnect, and causes none.
    assert!(warns_after_pause(idle(), short, CallThenDisconnect));
    assert!(warns_after_pause(idle(), short, Disconnect));
    assert!(!warns_after_pause(idle(), short, CallOnly));
}

#[test]
fn waiter_outlasts_own_pause() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    h.all_lines();

    // The pause is long enough for a stall, but no ping was sent that could be late.
    h.now += STALL_AFTER + 1500 * MS;
    h.advance_alive(3 * SECOND);

    // The wait has passed `WAIT_WARNING`, so the holders are checked. The acquire is not resent.
    let holder_check = (1, "B k 100 quiet=1 #5".to_owned());
    assert_eq!(h.resets, 0);
    assert_eq!(h.all_lines(), [holder_check]);
}

#[test]
fn retry_for_bounds_try_after_one_attempt_per_connection() {
    // After the stall, the call lasts for `retry_for`, but at least for `STALL_DELAY`.
    for (retry_for_ms, after_stall) in [
        (0, STALL_DELAY),
        (500, STALL_DELAY),
        (2000, 2 * SECOND),
        (3000, 3 * SECOND),
    ] {
        let mut h = retrying_for(retry_for_ms);
        h.accept_all();
        let call = h.acquire("k", Wait::No);

        h.advance(STALL_AFTER);
        assert_eq!(h.line(0), "P #3", "the other connection is tried");
        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(elapsed, after_stall);
    }
}

#[test]
fn try_waits_for_slow_server_that_answers_pings() {
    let mut h = Harness::impatient(&["a:1"]);
    let call = h.acquire("k", Wait::No);

    // Without the pongs, the call would fail after `STALL_AFTER + STALL_DELAY`.
    h.advance_alive(5 * SECOND);
    h.reply(1, "A k 100 #1");
    h.grant(call);
}

#[test]
fn silent_dial_is_repeated_while_slow_handshake_continues() {
    for (slot, wait) in [(0, Wait::No), (1, Wait::No), (1, Wait::Forever)] {
        let mut h = retrying_for(0);
        let start = h.now;
        let first = h.sockets[&0].id;
        let call = h.acquire("k", wait);

        h.advance(SILENT_DIAL);
        assert_eq!(h.dials[2..], [(start + SILENT_DIAL, 1)]);
        h.advance(SECOND);
        assert_eq!(h.sockets[&0].id, first);

        h.accept(slot);
        let line = h.line(slot);
        h.reply(slot, &format!("A k 100 {}", tag(&line)));
        h.grant(call);
    }
}

#[test]
fn silent_dial_does_not_use_up_retry_for_of_waiter() {
    // The dial times out after 3 s. Only then does a waiter's `retry_for` start.
    for (wait, expected) in [
        (Wait::No, RETRY_FOR),
        (wait_ms(20_000), CONNECT_TIMEOUT + RETRY_FOR),
    ] {
        let mut h = Harness::new(&["a:1"]);
        let call = h.acquire("k", wait);
        let (error, elapsed) = failure(&mut h, call);
        assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
        assert_eq!(elapsed, expected);
    }
}

#[test]
fn refused_dial_does_not_extend_retry_for() {
    let mut h = retrying_for(500);
    let call = h.acquire("k", Wait::Forever);
    h.advance(100 * MS);
    h.refuse(0);
    h.refuse(1);

    let (error, elapsed) = failure(&mut h, call);
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
    assert_eq!(elapsed, 400 * MS, "the rest of `retry_for`");
}

/// The wait of 1 ms ends before any connection exists, but the call still asks the active node.
#[test]
fn shortest_wait_on_new_client_gets_free_key() {
    let mut h = Harness::new(&["a:1"]);
    let call = h.acquire("k", wait_ms(1));

    h.advance(50 * MS);
    h.accept_as(0, "standby", "b:1", "a:1,b:1");
    assert_eq!(h.line(0), "A k 30 0.001 #1");

    h.reply(0, "M A k b:1 #1");
    h.advance(50 * MS);
    h.accept(2);
    assert_eq!(h.line(2), "A k 30 0.001 #1");
    h.reply(2, "A k 100 #1");
    h.grant(call);
}

#[test]
fn outage_is_reported_only_when_known() {
    let mut h = Harness::new(&["a:1"]);
    assert_eq!(h.session.outage(), None, "the dials have just started");
    h.refuse(0);
    assert_eq!(h.session.outage(), None);

    h.accept_as(1, "standby", "b:1", "a:1");
    h.disconnect(1);
    let outage = h.session.outage().expect("both connections have failed");
    assert_eq!(outage.kind(), &ErrorKind::ConnectionFailed);

    let mut h = Harness::connected(&["a:1"]);
    h.disconnect(0);
    assert_eq!(h.session.outage(), None, "the other connection is healthy");
}

#[test]
fn outage_lasts_from_detection_until_active_node_answers() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);

    h.advance(STALL_AFTER - 1);
    assert_eq!(h.session.outage(), None);
    h.advance(1);
    assert!(h.session.outage().is_some());

    h.advance_alive(MS);
    assert_eq!(h.session.outage(), None);
}

#[test]
fn lease_shorter_than_round_trip_is_named() {
    for wait in [Wait::No, wait_ms(100), Wait::Forever] {
        let mut h = Harness::connected(&["a:1"]);
        let call = h.submit(acquire("k", 2, wait));

        // The lease is 2 ms and the round trip 5 ms, so every grant has expired before it is
        // confirmed. The server keeps this up for 9.5 s, which outlasts `retry_for`.
        for token in 100..2000 {
            let lines = h.all_lines();
            h.advance(5 * MS);
            for (slot, line) in lines {
                let reply = match &line[..1] {
                    "A" => format!("A k {token} {}", tag(&line)),
                    "P" => line,
                    opcode => format!("{opcode} k stale {}", tag(&line)),
                };
                h.reply(slot, &reply);
            }
        }

        let (error, _) = failure(&mut h, call);
        assert_eq!(error.lost_reason(), Some(LostReason::Expired), "{error}");
        assert!(error.to_string().contains("lease of 0.002s"), "{error}");
    }
}

#[test]
fn replacing_a_silent_connection_verifies_locks() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    let lock = h.hold("k", 600_000, false).lock;

    // The first connection loses `! ended`. This call makes the client dial a spare.
    h.acquire("other", Wait::Forever);
    let until = h.now + SILENCE_TIMEOUT + SECOND;
    while h.now < until {
        h.advance(100 * MS);
        if h.sockets.get(&2).is_some_and(|spare| !spare.connected) {
            h.accept_as(2, "active", "a:1", "a:1,b:1");
        }
        for (slot, line) in h.all_lines() {
            match (slot, &line[..1]) {
                (1 | 2, "P") => h.reply(slot, &line),
                (2, "K") => h.reply(slot, &format!("K k stale {}", tag(&line))),
                _ => {}
            }
        }
    }

    assert_eq!(h.lost, [(lock, LostReason::Taken)]);
}
