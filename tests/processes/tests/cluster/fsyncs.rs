//! Fsyncs that strace makes fail or stall. A kill keeps the page cache, so only a failing fsync
//! shows that a node calls and checks it.

use crate::Mode;
use crate::strace::Strace;
use fairlock_test_support::{Cluster, RawClient, binary, clean_command, field, outcome, skip};

/// With `journal_sync = "batch"`, a node acknowledges a grant only after its fsync (Durability 2).
#[test]
fn failed_fsync_prevents_grant_with_batch() {
    let cluster = Cluster::start_with(1, &["--journal-sync=batch"]);
    let mut client = RawClient::connect(cluster.address(0));
    client.acquire("A first 600 5");

    // From here on, every fsync of the journal fails.
    let Some(_strace) = Strace::attach(cluster.node(0), &["--inject=fdatasync:error=EIO"]) else {
        return skip("failed fsync: needs strace");
    };

    let reply = client.request("A k 600 5");
    assert!(reply.starts_with("E A k unavailable"), "{reply}");
}

#[test]
fn raft_node_exits_if_an_fsync_fails_at_startup() {
    let probe = clean_command("strace", ["-o", "/dev/null", "true"]).status();
    if !probe.is_ok_and(|status| status.success()) {
        return skip("failed fsync: needs strace");
    }

    let mut cluster = Mode::Raft.start(2, &[]);
    cluster.kill(1);

    // A start replaces the log, with one call for the file and one for the directory.
    for call in ["fdatasync", "fsync"] {
        let inject = format!("--inject={call}:error=EIO");
        // With `-D`, the node is the direct child, so `outcome` waits for its exit.
        let mut command = clean_command("strace", ["-Df", "-o", "/dev/null", &inject]);
        command.arg(binary()).args(cluster.command(1).get_args());

        let error = outcome(command).err;
        assert!(error.contains("cannot write `log`"), "{call}: {error}");
    }
}

/// The stalled node cannot store its successor's vote, and so does not learn that it has won.
#[test]
fn stalled_raft_leader_logs_no_failed_handoff() {
    let cluster = Mode::Raft.start(3, &[]);
    let stall = ["--inject=fdatasync:delay_enter=100s"];
    let Some(_strace) = Strace::attach(cluster.node(0), &stall) else {
        return skip("stalled fsync: needs strace");
    };

    // The followers commit this grant, while the leader's own write hangs.
    RawClient::connect(cluster.address(0)).acquire("A k 600 5");
    cluster.until(1, |status| field(status, "role") == "active");

    // The role changes only after the outcome of the handoff has been logged.
    cluster.until_logged(0, "role changed from=active");
    let log = cluster.log(0);
    assert!(!log.contains("handoff failed"), "{log}");
}
