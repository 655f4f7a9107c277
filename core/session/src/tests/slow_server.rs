//! Slow paths and slow servers, which the client must not mistake for failed ones.

use super::*;
use std::collections::VecDeque;

/// A round trip just below the longest that an idle connection survives.
const SLOWEST_ROUND_TRIP: Micros = SILENCE_TIMEOUT - PING_INTERVAL - 500 * MS;

/// The longest that a test runs. It spans several silence timeouts, and two leases of 30 s.
const RUN_TIME: Micros = 60 * SECOND;

/// A reply that is on its way to the client.
struct DelayedReply {
    due: Timestamp,
    connection: PoolConnectionId,
    line: String,
}

/// Runs for `RUN_TIME` on a path that delays the replies to pings and renewals by `round_trip`, and
/// on which no dial succeeds. Returns the other requests.
fn run_slowly(h: &mut Harness, round_trip: Micros) -> Vec<String> {
    let until = h.now + RUN_TIME;
    let mut replies = Vec::new();
    let mut others = Vec::new();

    while h.now < until {
        for (slot, request) in h.all_lines() {
            let line = match &request[..1] {
                "P" => request,
                "K" => format!("K held ok {}", tag(&request)),
                // The status requests after a stall and the checks of the holders go unanswered.
                "S" | "B" => continue,
                _ => {
                    others.push(request);
                    continue;
                }
            };
            replies.push(DelayedReply {
                due: h.now + round_trip,
                connection: h.sockets[&slot].id,
                line,
            });
        }

        h.advance(50 * MS);
        let now = h.now;
        for reply in replies.extract_if(.., |reply| reply.due <= now) {
            // A reply is lost if the client has closed its connection in the meantime.
            let is_open = h.session.send_buffer(reply.connection).is_some();
            if is_open {
                h.reply(reply.connection.slot, &reply.line);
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
        // The second connection leads to the same node, or to a standby.
        for (servers, second_role) in [(&["a:1"][..], "active"), (&["a:1", "b:1"], "standby")] {
            let mut h = Harness::new(servers);
            h.accept(0);
            h.accept_as(1, second_role, "a:1", &servers.join(","));
            let established = [0, 1].map(|slot| h.sockets[&slot].id);

            h.hold("held", 30_000, true);
            let calls = ["k", "l"].map(|key| h.acquire(key, Wait::Forever));

            let requests = run_slowly(&mut h, round_trip);
            assert_eq!(
                requests.len(),
                calls.len(),
                "nothing is resent: {requests:?}"
            );
            assert_eq!(calls.map(|call| h.result(call)), [None, None]);
            assert_eq!([0, 1].map(|slot| h.sockets[&slot].id), established);
            assert_eq!(h.lost, []);

            // Apart from the first two dials, each server gets at most one per reconnect interval.
            let intervals = (RUN_TIME / RECONNECT_INTERVAL) as usize;
            assert!(h.dials[2..].len() <= servers.len() * intervals);
        }
    }
}

#[test]
fn idle_client_does_not_dial_slow_server() {
    let mut h = Harness::connected(&["a:1"]);
    run_slowly(&mut h, SLOWEST_ROUND_TRIP);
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
    // The pause starts anywhere between two pings. The times, in ms, cover twice the
    // `BUSY_PING_INTERVAL`.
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
        // long enough to reset any connection that it still considers stalled.
        h.accept_all();
        h.advance_alive(2 * SILENCE_TIMEOUT);
        assert_eq!(h.result(call), None);
        assert_eq!(h.resets, 0);
        assert_eq!(h.sockets.len(), 2, "the spare connection is closed");
    }
}

/// Returns the reply with which a ping or a request for the key `k` succeeds.
fn successful_reply(request: &str) -> String {
    let tag = tag(request);
    match &request[..1] {
        "P" => request.to_owned(),
        "A" => format!("A k 100 {tag}"),
        "D" => format!("D k 101 {tag}"),
        "I" => format!("I k free 0 {tag}"),
        "B" => format!("B k 0 {tag}"),
        opcode => format!("{opcode} k ok {tag}"),
    }
}

/// Runs a call against a Raft leader that needs `commit_time` for each result, and whose pongs wait
/// behind the results on their connection. Returns how long the call took to succeed.
fn run_with_slow_commits(h: &mut Harness, call: CallId, commit_time: Micros) -> Micros {
    let start = h.now;
    let mut queues = BTreeMap::<PoolSlot, VecDeque<DelayedReply>>::new();

    loop {
        // Queue a reply to each request.
        h.accept_all();
        for (slot, request) in h.all_lines() {
            let is_ping = request.starts_with('P');
            let delay = if is_ping { 0 } else { commit_time };
            queues.entry(slot).or_default().push_back(DelayedReply {
                due: h.now + delay,
                connection: h.sockets[&slot].id,
                line: successful_reply(&request),
            });
        }

        // Deliver the replies of each connection in order.
        for queue in queues.values_mut() {
            while queue.front().is_some_and(|reply| reply.due <= h.now) {
                let reply = queue.pop_front().expect("a reply");
                h.reply(reply.connection.slot, &reply.line);
            }
        }

        if let Some(result) = h.result(call) {
            result.expect("a success");
            return h.now - start;
        }
        assert!(h.now < start + RUN_TIME, "the call never ends");
        h.advance(POLL_INTERVAL);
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

            // A call needs at most three commits: its first attempt, its last one, and the renewal
            // that confirms a delayed grant.
            assert!(elapsed <= 3 * commit_time);
        }
    }
}
