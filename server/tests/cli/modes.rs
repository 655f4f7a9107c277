//! Shared locks, semaphores, lock sets and elections.

use crate::support::Server;
use fairlock_test_support::Process;
use serde_json::Value;

fn inspect(server: &Server, key: &str) -> Value {
    serde_json::from_str(&server.run(&["inspect", "--json", key]).out).expect("JSON")
}

#[test]
fn semaphore_lists_holders_and_keeps_its_limit() {
    let server = Server::start();
    let acquire = |limit| server.run(&["acquire", "-n", "--limit", limit, "k"]);
    let tokens = [acquire("2").out, acquire("2").out];
    assert_eq!(
        ["2", "3", "0"].map(|limit| acquire(limit).code),
        [75, 77, 64]
    );
    for (index, token) in tokens.iter().enumerate() {
        assert_eq!(
            inspect(&server, "k")["holders"][index]["token"],
            token.trim()
        );
        assert!(server.run(&["inspect", "k"]).out.contains(token));
    }
    assert!(server.run(&["locks"]).out.contains("permit(2/2)"));
}

#[test]
fn losing_one_key_stops_command() {
    let server = Server::start();
    let script = "echo $FAIRLOCK_TOKENS; exec sleep 60";
    let mut run = Process::start(
        server.fairlock(["run", "--lease", "3", "b", "a", "--", "sh", "-c", script]),
    );
    let tokens = run.line();
    let (b, a) = tokens.trim().split_once(' ').expect("two tokens");
    assert_eq!(inspect(&server, "a")["token"], a);
    assert_eq!(server.run(&["release", "b", b]).code, 0);
    assert_eq!(run.status().code(), Some(74));
    assert_eq!(server.state("a"), (false, 0));
}

#[test]
fn nested_upgrade_is_a_deadlock() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let outcome = server.run(&["run", "--shared", "a", "b", "--", binary, "acquire", "b"]);
    assert_eq!(outcome.code, 64, "{outcome:?}");
}

#[test]
fn leader_watch_follows_election() {
    let server = Server::start();
    assert_eq!(server.run(&["leader", "e"]).code, 1);
    let mut watch = Process::start(server.fairlock(["leader", "--watch", "e"]));
    assert_eq!(watch.line().trim(), "");
    let leader = Process::start(server.fairlock(["elect", "e", "node one", "--", "sleep", "60"]));
    assert_eq!(watch.line().trim(), "node one");
    leader.signal(rustix::process::Signal::TERM);
    assert_eq!(watch.line().trim(), "");
    assert_eq!(server.run(&["acquire", "e"]).code, 0);
    assert_eq!(watch.line().trim(), "-", "a leader without a value");
}
