//! Slow paths and slow servers, which the client must not mistake for failed ones.

use super::*;
use std::collections::VecDeque;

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
                // The status requests after a stall and the checks of the holders go unanswered.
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
            // A reply is lost if the client has closed its connection in the meantime.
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
fn idle_client_does_not_dial_slow_server() {
    let mut h = Harness::connected(&["a:1"]);
    run_slowly(&mut h, SLOWEST_ROUND_TRIP, 60 * SECOND);
    assert_eq!(h.dials.len(), 2, "only the first two dials");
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
fn try_waits_for_slow_server_that_answers_pings() {
    let mut h = Harness::impatient(&["a:1"]);
    let call = h.acquire("k", Wait::No);

    // Without the pongs, the call would fail after `STALL_AFTER + STALL_DELAY`.
    h.advance_alive(5 * SECOND);
    h.reply(1, "A k 100 #1");
    h.grant(call);
}

#[test]
fn waiter_outlasts_pause_of_server() {
    // The pause starts anywhere between two pings. The times, in ms, cover two ping intervals.
    for queued_for in (0..2000).step_by(100) {
        let mut h = Harness::impatient(&["a:1"]);
        let call = h.acquire("k", Wait::Forever);
        h.advance_alive(queued_for * MS);

        // The pause would fail a call that may not wait, but is too short to close a connection.
        h.advance(STALL_AFTER + STALL_DELAY + 500 * MS);
        assert_eq!(h.result(call), None);
        assert_eq!(h.resets, 0);
        assert_eq!(h.dials.len(), 3, "one spare connection");

        // The server resumes, and either connection may answer first. The client then runs for
        // twice `SILENCE_TIMEOUT`, so a connection that it still considers stalled would be reset.
        h.accept_all();
        h.advance_alive(20 * SECOND);
        assert_eq!(h.result(call), None);
        assert_eq!(h.resets, 0);
        assert_eq!(h.sockets.len(), 2, "the spare connection is closed");
    }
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
