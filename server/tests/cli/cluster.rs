//! Cluster configuration, status, failover and rolling restarts.

use crate::exit;
use crate::support::{Server, closed_pipe};
use fairlock_test_support::{
    Cluster, Node, Process, TempDir, eventually, fairlock, free_address, outcome,
};
use serde_json::Value;
use std::net::TcpListener;

/// Runs `fairlock status` with only this node's address.
fn status_via(cluster: &Cluster, index: usize) -> Vec<Value> {
    let servers = &cluster.servers()[index];
    let status = outcome(fairlock(["status", "--json", "--servers", servers]));
    assert_eq!(status.code, 0, "{status:?}");
    let status: Value = serde_json::from_str(&status.out).expect("JSON");
    status["nodes"].as_array().expect("a list").clone()
}

fn run(cluster: &Cluster, args: &[&str]) -> String {
    let mut command = fairlock(args);
    command.env("FAIRLOCK_SERVERS", cluster.list());
    let outcome = outcome(command);
    assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
    outcome.out.trim_end().to_owned()
}

#[test]
fn status_fails_on_two_active_nodes() {
    let mut cluster = Cluster::start(3);

    // With only itself in `peers`, a former standby keeps its cluster ID and becomes active.
    cluster.stop(2);
    let address = &cluster.servers()[2];
    let mut stray = fairlock(["--peers", address, "--node", address, "--data-dir"]);
    stray.arg(cluster.data_dir(2));
    let _stray = Node::spawn(stray);

    eventually("status reports a split brain", || {
        let status = outcome(fairlock(["status", "--servers", &cluster.list()]));
        status.code == exit::FAILED && status.err.contains("split brain: multiple active nodes")
    });

    // A closed pipe does not hide the failure.
    let mut unread = fairlock(["status", "--servers", &cluster.list()]);
    unread.stdout(closed_pipe());
    assert_eq!(outcome(unread).code, exit::FAILED);
}

#[test]
fn bulk_release_includes_outranked_grants() {
    let mut cluster = Cluster::stopped(2, &["--discovery-timeout=0.5"]);

    let acquire_on = |cluster: &Cluster, index: usize| {
        let servers = format!("--servers={}", cluster.address(index));
        run(
            cluster,
            &["acquire", &servers, "--retry-for=30", "--lease=1h", "job"],
        );
    };

    // Each node grants the key while the other one is unreachable.
    cluster.start_node(1);
    acquire_on(&cluster, 1);
    cluster.node(1).pause();
    cluster.start_node(0);
    acquire_on(&cluster, 0);

    cluster.node(1).resume();
    eventually("the conflict", || {
        run(&cluster, &["inspect", "job"]).contains("outranked")
    });

    let released = run(&cluster, &["release", "--force", "--prefix=j", "--yes"]);
    assert_eq!(released, "released 2 of 2 locks");
}

#[test]
fn status_and_log_name_a_node_that_cannot_be_dialed() {
    #[derive(PartialEq)]
    enum History {
        WasMember,
        NeverJoined,
    }

    for (mode, history) in [
        ("priority", History::WasMember),
        ("raft", History::WasMember),
        ("raft", History::NeverJoined),
    ] {
        let mut cluster = Cluster::stopped(3, &["--cluster-mode", mode]);
        for index in 0..2 {
            cluster.start_node(index);
        }
        if history == History::WasMember {
            cluster.start_node(2);
            cluster.until_synced(0);
            cluster.stop(2);
        }

        // Node 2 listens on another port than the one in `peers`.
        let mut misplaced = cluster.command(2);
        misplaced.args(["--listen", "127.0.0.1:0"]);
        let misplaced = Node::spawn(misplaced);

        let servers = cluster.servers();
        let status = || outcome(fairlock(["status", "--servers", &servers[0]]));
        let expected = format!(
            "{} cannot connect to {} (connection refused)",
            servers[0], servers[2]
        );

        cluster.until_logged(0, &expected);
        eventually("status reports the dial", || {
            let status = status();
            status.code == exit::FAILED && status.err.contains(&expected)
        });

        drop(misplaced);
        cluster.start_node(2);
        eventually("the report ends", || status().code == 0);
    }
}

#[test]
fn shared_advertise_fails_status_and_handoff() {
    for mode in ["--cluster-mode=priority", "--cluster-mode=raft"] {
        let mut cluster = Cluster::stopped(2, &[mode, "--advertise=127.0.0.1:1"]);
        for index in 0..2 {
            cluster.start_node(index);
        }

        let servers = format!("--servers={}", cluster.list());
        cluster.until_logged(0, "both advertise 127.0.0.1:1");
        eventually("status reports the address", || {
            let status = outcome(fairlock(["status", &servers]));
            status.code == exit::FAILED && status.err.contains("both advertise 127.0.0.1:1")
        });

        cluster.until(0, |status| status.contains("standbys=127.0.0.1:1"));
        let handoff = outcome(fairlock(["handoff", "127.0.0.1:1", &servers]));
        assert!(handoff.err.contains("is ambiguous"), "{handoff:?}");
    }
}

#[test]
fn shared_advertise_hides_no_split_brain_after_a_restart() {
    let mut cluster = Cluster::stopped(2, &["--advertise=127.0.0.1:1"]);
    for index in 0..2 {
        cluster.start_node(index);
    }
    cluster.until(0, |status| status.contains("standbys=127.0.0.1:1"));
    for index in 0..2 {
        cluster.kill(index);
    }

    // On other ports, the nodes never learn each other's `advertise`.
    let nodes = [0, 1].map(|index| {
        let mut command = cluster.command(index);
        command.arg("--listen=127.0.0.1:0");
        Node::spawn(command)
    });

    let servers = format!("--servers={},{}", nodes[0].address(), nodes[1].address());
    eventually("status reports the split brain", || {
        let status = outcome(fairlock(["status", &servers]));
        status.code == exit::FAILED && status.err.contains("split brain: multiple active nodes")
    });
}

#[test]
fn status_and_run_report_a_node_that_rejects_the_login() {
    let healthy = Server::start();
    let rejecting = Server::start_with(&[], &[("FAIRLOCK_SECRET", "other")]);
    let servers = format!("--servers={},{}", healthy.address, rejecting.address);

    let status = outcome(fairlock(["status", &servers]));
    assert_eq!(status.code, exit::FAILED, "{status:?}");
    assert!(status.err.contains(&rejecting.address), "{status:?}");

    // `run` warns of the rejection, although the healthy node serves it.
    let mut run = Process::start(fairlock(["run", &servers, "k", "--", "sleep", "60"]));
    run.wait_for_stderr(&rejecting.address);

    // If the rejection is the error, `run` does not report it a second time.
    let refused = rejecting.run(&["run", "k", "--", "true"]);
    assert_eq!(refused.err.lines().count(), 1, "{refused:?}");
}

/// A node at its connection limit is alive, so it must not fail a health check.
#[test]
fn status_accepts_a_busy_node() {
    let healthy = Server::start();
    let busy = Node::ephemeral(&["--max-connections=1"]);
    let mut occupant = busy.connect();
    occupant.expect_no_reply();

    let servers = format!("--servers={},{}", healthy.address, busy.address());
    let status = outcome(fairlock(["status", &servers]));
    assert!(
        status.code == 0 && status.out.contains(" busy "),
        "{status:?}"
    );
}

#[test]
fn status_fails_unless_the_active_node_answers() {
    for mode in ["--cluster-mode=priority", "--cluster-mode=raft"] {
        let mut cluster = Cluster::stopped(3, &[mode]);
        // The active node advertises an address on which nothing listens.
        let mut unreachable = cluster.command(0);
        unreachable.args(["--advertise", "127.0.0.1:1"]);
        cluster.start_node_with(0, unreachable);
        for index in 1..3 {
            cluster.start_node(index);
        }

        let status = |servers: &str| outcome(fairlock(["status", "--servers", servers]));
        eventually("status reports the missing node", || {
            let status = status(&cluster.servers()[1]);
            let expected = "no active node answered; the other nodes follow 127.0.0.1:1";
            status.code == exit::FAILED && status.err.contains(expected)
        });

        eventually("status succeeds with the node's real address", || {
            status(&cluster.list()).code == 0
        });
    }
}

#[test]
fn rejects_invalid_peer_lists() {
    // A cluster has at most 16 nodes.
    let many: Vec<String> = (1..=17).map(|port| format!("a:{port}")).collect();
    for (args, expected) in [
        (
            "--peers a:1,b:2 --node c:3",
            "--node is `c:3`: must be one of `peers` (a:1,b:2)",
        ),
        (
            "--peers a:1,b:2,a:1 --node b:2",
            "--peers is `a:1,b:2,a:1`: a:1 appears twice",
        ),
        (
            &*format!("--peers {} --node a:1", many.join(",")),
            "17 peers listed, at most 16",
        ),
        ("--peers a:1,,b:2 --node a:1", "--peers is `a:1,,b:2`"),
        ("--peers a:1,b --node a:1", "\"b\" is not an address"),
        (
            "--peers a:1,b:2",
            "--node is missing: required when `peers` is set",
        ),
        ("--node a:1", "--node is `a:1`: requires `peers`"),
        (
            "--peers 192.0.2.1:1,b:2 --node 192.0.2.1:1",
            "--node is `192.0.2.1:1`: a non-loopback address requires authentication",
        ),
        (
            "--peers 127.0.0.1:1,b:2 --node 127.0.0.1:1 --sync-standbys 2",
            "--sync-standbys is `2`: this cluster has only 1 other",
        ),
    ] {
        let mut command = fairlock(["serve", "--ephemeral"]);
        command.args(args.split(' '));
        let outcome = outcome(command);

        assert_eq!(
            (outcome.code, outcome.out.as_str()),
            (exit::USAGE, ""),
            "{outcome:?}"
        );
        assert_eq!(outcome.err.lines().count(), 1, "{outcome:?}");
        assert!(outcome.err.contains(expected), "{args}: {outcome:?}");
    }
}

#[test]
fn status_and_logs_show_failover() {
    let mut cluster = Cluster::start(3);
    let first = cluster.address(0).to_string();
    let second = cluster.address(1).to_string();
    let third = cluster.address(2).to_string();
    let token = run(&cluster, &["acquire", "--lease", "600", "k"]);

    // One standby's address suffices to list all nodes.
    let nodes = status_via(&cluster, 2);
    let servers: Vec<&Value> = nodes.iter().map(|node| &node["server"]).collect();
    assert_eq!(servers, [&first, &second, &third]);
    let roles: Vec<&Value> = nodes.iter().map(|node| &node["role"]).collect();
    assert_eq!(roles, ["active", "standby", "standby"]);
    assert_eq!(nodes[2]["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(nodes[0]["term"], nodes[2]["term"], "{nodes:?}");

    cluster.until_logged(0, "role changed from=starting to=active term=");
    let follows = format!("from=starting to=standby active={first:?}");
    cluster.until_logged(2, &follows);

    // After the failover, the first node is listed as down, and the second one has the lock.
    cluster.kill(0);
    cluster.until_synced(1);
    let nodes = status_via(&cluster, 2);
    let down = serde_json::json!({"server": first, "error": "connection refused"});
    assert_eq!(nodes[0], down);
    assert_eq!(nodes[1]["role"], "active");
    assert_eq!(nodes[1]["held"], 1);

    for message in ["peer connection lost", "failover, this node is now active"] {
        let line = cluster.until_logged(1, &format!("WARN {message}"));
        assert!(line.contains(" peer=") || line.contains(" term="), "{line}");
    }
    let line = cluster.until_logged(1, "from=standby to=active term=");
    assert!(line.ends_with("reason=\"active node failed\""), "{line}");
    let follows = format!("from=standby to=standby active={second:?}");
    cluster.until_logged(2, &follows);

    // The table shows the same, with the third node as the remaining standby.
    let table = outcome(fairlock(["status", "--servers", &third]));
    let rows: Vec<Vec<&str>> = table
        .out
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows[1][..2], [&*first, "down"], "{table:?}");
    assert!(table.out.contains("-  connection refused\n"), "{table:?}");
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(rows[2][..3], [&*second, "active", version], "{table:?}");
    assert_eq!(rows[2].last(), Some(&&*third), "{table:?}");

    run(&cluster, &["release", "k", &token]);
}

#[test]
fn rolling_restart_keeps_locks_and_queue() {
    let mut cluster = Cluster::start(3);
    let held = run(&cluster, &["acquire", "--lease", "600", "k"]);
    let mut waiting = fairlock(["acquire", "--lease", "600", "k"]);
    waiting.env("FAIRLOCK_SERVERS", cluster.list());
    let mut waiting = Process::start(waiting);
    let wait_for_waiter = |cluster: &Cluster, active: usize| {
        eventually("the request is queued", || {
            let node = &status_via(cluster, active)[active];
            node["role"] == "active" && node["waiting"] == 1
        });
    };

    wait_for_waiter(&cluster, 0);

    // The standbys restart first.
    for index in [2, 1] {
        cluster.stop(index);
        cluster.until_logged(index, "shutdown requested");
        cluster.start_node(index);
        cluster.until_synced(0);
    }

    // The active node hands off, and takes over again on its return.
    cluster.stop(0);
    cluster.until_logged(0, "shutdown requested");
    let to = format!("to=leaving active={:?}", cluster.servers()[1]);
    cluster.until_logged(0, &to);
    wait_for_waiter(&cluster, 1);
    cluster.start_node(0);
    cluster.until_synced(0);

    wait_for_waiter(&cluster, 0);
    assert!(!waiting.has_exited());

    run(&cluster, &["release", "k", &held]);
    let next: u64 = waiting.line().parse().expect("a token");
    assert!(next > held.parse().expect("a token"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn status_reports_paused_node() {
    let cluster = Cluster::start(3);
    let last = cluster.address(2).to_string();
    cluster.node(2).pause();
    let nodes = status_via(&cluster, 0);
    cluster.node(2).resume();

    assert_eq!(nodes[0]["role"], "active");
    assert_eq!(nodes[2]["server"], last.as_str());
    assert!(
        nodes[2]["error"]
            .as_str()
            .is_some_and(|error| !error.is_empty()),
        "{nodes:?}"
    );
}

/// The fake peer accepts connections, then either closes them or never replies.
#[test]
fn logs_peer_handshake_failures() {
    for (stays_open, expected) in [(false, "closed during handshake"), (true, "timed out")] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let other = listener.local_addr().expect("local address");
        std::thread::spawn(move || {
            let mut connections = Vec::new();
            for connection in listener.incoming() {
                connections.extend(connection.ok().filter(|_| stays_open));
            }
        });

        let own = free_address().to_string();
        let list = format!("{own},{other}");
        let args = ["--peers", &list, "--node", &own, "--ephemeral"];
        let mut process = Process::start(fairlock(args));

        let line = process.wait_for_stderr(expected);
        assert!(
            line.contains(&format!("cannot connect to peer peer={other}")),
            "{line}"
        );
    }
}

#[test]
fn status_watch_forgets_removed_peers() {
    let mut cluster = Cluster::start(3);
    let first = cluster.address(0).to_string();
    let arguments = ["status", "--json", "--watch", "--servers", &first];
    let mut watch = Process::start(fairlock(arguments));
    let mut rows = || watch.line().matches("\"server\":").count();
    assert_eq!(rows(), 3);

    for index in 0..3 {
        cluster.kill(index);
    }
    let _alone = Process::start(fairlock(["--listen", &first, "--ephemeral"]));
    eventually("only the remaining node is listed", || rows() == 1);
}

#[test]
fn raft_node_logs_rejection_during_outage() {
    let dir = TempDir::new("raft-rejection");
    let addresses = [(); 3].map(|()| free_address().to_string());
    let start = |index: usize| {
        let mut command = fairlock(["--cluster-mode", "raft", "--peers", &addresses.join(",")]);
        let secret = dir.write(
            &format!("secret-{index}"),
            &format!("secret number {index}"),
        );
        command.args([
            "--node",
            &addresses[index],
            "--cluster-secret-file",
            &secret,
        ]);
        command.args(["--data-dir", &dir.file(&index.to_string())]);
        Process::start(command)
    };

    // The node has already logged that its peers are down when one of them rejects its secret.
    let mut node = start(1);
    node.wait_for_stderr("WARN cannot connect to peer");

    let _other = start(0);
    let line = node.wait_for_stderr("ERROR peer rejected this node");
    assert!(line.contains("cluster secret"), "{line}");
}
