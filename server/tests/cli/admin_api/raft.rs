//! Raft mode through `member`, `status` and the admin endpoint.

use super::AdminServer;
use crate::exit;
use fairlock_test_support::{Process, TempDir, eventually, fairlock, free_address, outcome};
use rustix::process::Signal;
use serde_json::Value;

/// Starts the node at `index` in `peers`, with its own data directory in `dir`.
pub(super) fn start(dir: &TempDir, peers: &[String], index: usize) -> AdminServer {
    let mut command = fairlock(["--cluster-mode", "raft", "--admin", "127.0.0.1:0"]);
    command.args(["--peers", &peers.join(","), "--node", &peers[index]]);
    command.args(["--data-dir", &dir.file(&index.to_string())]);
    AdminServer::from_process(Process::start(command))
}

/// The commands and the endpoints must follow each change: a node joins, it leaves again, and then
/// the cluster loses its quorum.
#[test]
fn shows_members_and_quorum() {
    let dir = TempDir::new("raft");
    let addresses: [String; 3] = std::array::from_fn(|_| free_address().to_string());
    let [first_address, _, third_address] = &addresses;
    let initial_members = &addresses[..2];
    let first = start(&dir, initial_members, 0);
    let second = start(&dir, initial_members, 1);
    let third = start(&dir, &addresses, 2);

    let run = |line: &str| {
        let mut command = fairlock(line.split(' '));
        command.args(["--servers", first_address.as_str()]);
        outcome(command)
    };
    let metric = |name: &str| first.scrape().value(&format!("fairlock_raft_{name}"));

    // The first two nodes form the cluster. The third is not a member yet.
    eventually("a leader", || first.get("/readyz").status == 200);
    assert_eq!(third.get("/readyz").status, 503);

    // `add` needs an address, and `remove` needs a member.
    let no_address = run("member add");
    assert_eq!(no_address.code, exit::USAGE, "{no_address:?}");
    let non_member = run(&format!("member remove {third_address}"));
    assert_eq!(non_member.code, exit::REFUSED, "{non_member:?}");

    // The third node joins, which adds a row to the list of members.
    let added = run(&format!("member add --json {third_address}"));
    let added: Value = serde_json::from_str(&added.out).expect(&added.err);
    assert_eq!(added["members"][initial_members.len()]["role"], "follower");
    eventually("a synced follower", || third.get("/readyz").status == 200);
    assert!(run("member list").out.contains(" leader "));
    eventually("three synced voters", || {
        run("status")
            .out
            .contains("raft: 3 of 3 voters synced, quorum 2")
    });

    // The admin endpoints report the three voters.
    assert_eq!(second.json("/status.json")["raft"]["voters"], 3);
    let status = first.json("/status.json");
    for index in 0..addresses.len() {
        assert_eq!(status["nodes"][index]["version"], env!("CARGO_PKG_VERSION"));
    }
    assert_eq!(metric("has_quorum"), 1.0);
    assert_eq!(metric("voters"), 3.0);
    assert!(metric("leader_changes_total") >= 1.0);
    assert!(metric("commit_seconds_count") >= 1.0);
    assert!(metric("fsync_seconds_count") > 0.0);
    assert!(metric("fsync_seconds_sum") > 0.0);

    // The third node leaves again.
    let removed = run(&format!("member remove {third_address}"));
    assert_eq!(removed.code, 0, "{removed:?}");
    eventually("the removed node reports its removal", || {
        let reason = &third.json("/status.json")["not_ready_reason"];
        reason
            .as_str()
            .is_some_and(|text| text.contains("was removed"))
    });

    // One of the two remaining voters is not a quorum.
    second.process.signal(Signal::KILL);
    eventually("the loss of the quorum", || {
        first.get("/readyz").status == 503
    });
    assert_eq!(metric("has_quorum"), 0.0);
    assert_eq!(first.json("/status.json")["not_ready_reason"], "no quorum");

    // The commands report the same reason.
    let status = run("status");
    assert_eq!(status.code, exit::FAILED, "{status:?}");
    assert!(status.err.contains("no quorum"), "{status:?}");

    let list = run("member list");
    assert_eq!(list.code, exit::UNREACHABLE, "{list:?}");
    assert!(list.err.contains("no quorum"), "{list:?}");
    assert!(list.err.contains("fairlock recover"), "{list:?}");
}
