//! The alternatives to an exclusive lock on one key: shared locks, semaphores, lock sets and
//! elections.

use crate::exit;
use crate::support::{KeyState, Server};
use fairlock_test_support::{Process, RawClient, eventually, fairlock, free_address};
use rustix::process::Signal;
use serde_json::Value;

fn inspect(server: &Server, key: &str) -> Value {
    serde_json::from_str(&server.run(&["inspect", "--json", key]).out).expect("JSON")
}

#[test]
fn semaphore_enforces_limits_and_lists_weights() {
    let server = Server::start();

    // The two holders have a total weight of 3.
    let older = server.run(&["acquire", "-n", "--limit=2", "--weight=1", "k"]);
    let newer = server.run(&["acquire", "-n", "--limit=4", "--weight=2", "k"]);

    for (limit, weight, code) in [
        // Each of these would exceed its own limit by one.
        ("3", "1", exit::NOT_ACQUIRED),
        ("4", "2", exit::NOT_ACQUIRED),
        // A weight must be between 1 and the limit.
        ("0", "1", exit::USAGE),
        ("4", "0", exit::USAGE),
        ("4", "5", exit::USAGE),
    ] {
        let outcome = server.run(&["acquire", "-n", "--limit", limit, "--weight", weight, "k"]);
        assert_eq!(outcome.code, code, "{weight} of {limit}");
    }

    // A weight requires a limit, and a semaphore refuses an exclusive request.
    assert_eq!(
        server.run(&["acquire", "--weight", "1", "k"]).code,
        exit::USAGE
    );
    assert_eq!(server.run(&["acquire", "k"]).code, exit::REFUSED);

    // `inspect` shows the weights, and lists the holders from the oldest.
    let state = inspect(&server, "k");
    assert_eq!(state["weight"], 1, "the oldest holder's");
    assert_eq!(state["held_weight"], 3);
    let details = server.run(&["inspect", "k"]).out;
    assert!(details.contains("2 of 4"), "the newer holder: {details}");
    for (index, token) in [older.out, newer.out].iter().enumerate() {
        assert_eq!(state["holders"][index]["token"], token.trim());
        assert!(details.contains(token), "{details}");
    }

    // `locks` shows the total weight, and the limit of the oldest holder.
    assert!(server.run(&["locks"]).out.contains("permit(3/2)"));

    // A weight of 3 more would exceed a limit of 5, so this request waits.
    let _waiter = Process::start(server.fairlock(["acquire", "--limit=5", "--weight=3", "k"]));
    eventually("a waiter", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    // `waiters` shows the weight and the limit of the request.
    assert!(server.run(&["waiters", "k"]).out.contains("permit(3 of 5)"));
    let queue = server.run(&["waiters", "--json", "k"]).out;
    let queue: Value = serde_json::from_str(&queue).expect("JSON");
    let waiter = &queue["waiters"][0];
    assert_eq!(waiter["weight"], 3);
    assert_eq!(waiter["limit"], 5);
}

#[test]
fn losing_one_key_stops_command() {
    let server = Server::start();
    let script = "echo $FAIRLOCK_TOKENS; exec sleep 600";
    let mut run =
        Process::start(server.fairlock(["run", "--also=a", "b", "--", "sh", "-c", script]));

    // The positional key's token comes first.
    let tokens = run.line();
    let (token_b, token_a) = tokens.trim().split_once(' ').expect("two tokens");
    assert_eq!(inspect(&server, "a")["token"], token_a);

    assert_eq!(server.run(&["release", "b", token_b]).code, 0);
    assert_eq!(run.status().code(), Some(exit::LOST));
    assert_eq!(server.state("a"), KeyState::FREE);
}

/// The inner command requests a key exclusively that the outer one holds in shared mode.
#[test]
fn nested_upgrade_is_a_deadlock() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let outcome = server.run(&["run", "-s", "a", "--also=b", "--", binary, "acquire", "b"]);
    assert_eq!(outcome.code, exit::USAGE, "{outcome:?}");
    assert!(outcome.err.contains("deadlock"), "{outcome:?}");
}

/// Unlike an acquire, a campaign does not give up after `--retry-for`.
#[test]
fn candidate_outlasts_outage() {
    let address = free_address().to_string();
    let mut command = fairlock(["elect", "--retry-for", "0.1", "--servers", &address]);
    command.args(["e", "value", "--", "echo", "elected"]);
    let mut candidate = Process::start(command);
    // The candidate logs this warning at the point where an acquire would fail.
    candidate.wait_for_stderr("still retrying");

    let _server = Process::start(fairlock(["--listen", &address, "--ephemeral"]));
    assert_eq!(candidate.line(), "elected");
}

#[test]
fn leader_watch_follows_election() {
    let server = Server::start();
    assert_eq!(server.run(&["leader", "e"]).code, exit::FAILED);

    let mut watch = Process::start(server.fairlock(["leader", "--watch", "e"]));
    // An empty line means that there is no leader.
    assert_eq!(watch.line().trim(), "");

    // The watch reports a leader, and then its exit.
    let leader = Process::start(server.fairlock(["elect", "e", "node one", "--", "sleep", "600"]));
    assert_eq!(watch.line().trim(), "node one");

    leader.signal(Signal::TERM);
    assert_eq!(watch.line().trim(), "");

    // An ordinary lock on the election's key does not count.
    let token = server.run(&["acquire", "e"]).out;
    assert_eq!(
        server.run(&["leader", "e"]).code,
        exit::FAILED,
        "a lock is no leader"
    );
    assert_eq!(server.run(&["release", "e", token.trim()]).code, 0);

    // A raw client campaigns without a value, with a lease of 30 s and an unlimited wait.
    let mut candidate = RawClient::connect(&server.address);
    candidate.request("A e 30 0 campaign=1");
    assert_eq!(watch.line().trim(), "-", "a leader without a value");
}
