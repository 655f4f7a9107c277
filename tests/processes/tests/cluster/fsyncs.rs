//! Fsyncs that strace makes fail.

use crate::Mode;
use crate::journals::attach_strace;
use fairlock_test_support::{Cluster, RawClient, binary, clean_command, outcome, skip};

/// A kill keeps the page cache, so only a failing fsync shows that a node calls and checks it.
#[test]
fn failed_fsync_prevents_grant_with_batch() {
    let cluster = Cluster::start_with(1, &["--journal-sync=batch"]);
    let mut client = RawClient::connect(cluster.address(0));
    client.acquire("A first 600 5");
    let Some(mut strace) = attach_strace(&cluster, 0, &["--inject=fdatasync:error=EIO"]) else {
        return skip("failed fsync: needs strace");
    };

    let reply = client.request("A k 600 5");
    drop(cluster);
    strace.wait().expect("strace ends with the node");
    assert!(reply.starts_with("E A k unavailable"), "{reply}");
}

#[test]
fn failed_fsync_stops_raft_node() {
    let probe = clean_command("strace", ["-o", "/dev/null", "true"]).status();
    if !probe.is_ok_and(|status| status.success()) {
        return skip("failed fsync: needs strace");
    }

    let mut cluster = Mode::Raft.start(2, &[]);
    cluster.kill(1);

    // A start replaces the log, with one call for the file and one for the directory.
    for call in ["fdatasync", "fsync"] {
        let inject = format!("--inject={call}:error=EIO");
        let mut command = clean_command("strace", ["-Df", "-o", "/dev/null", &inject]);
        command.arg(binary()).args(cluster.command(1).get_args());
        let error = outcome(command).err;
        assert!(error.contains("cannot write `log`"), "{call}: {error}");
    }
}
