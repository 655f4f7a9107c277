//! How the client commands and the log report a misconfigured or divided cluster.

use crate::exit;
use crate::support::{Server, closed_pipe};
use fairlock_test_support::{
    Cluster, Node, Process, TempDir, eventually, fairlock, free_address, outcome,
};
use std::net::TcpListener;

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
        eventually("status reports the failed connection", || {
            let status = status();
            status.code == exit::FAILED && status.err.contains(&expected)
        });

        // The problem ends once the node listens on the right port.
        drop(misplaced);
        cluster.start_node(2);
        eventually("the report ends", || status().code == 0);
    }
}

/// Two nodes with the same `advertise` address cannot be told apart by clients.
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

        // Once the standby is listed, the address names both nodes.
        cluster.until(0, |status| status.contains("standbys=127.0.0.1:1"));
        let handoff = outcome(fairlock(["handoff", "127.0.0.1:1", &servers]));
        assert_ne!(handoff.code, 0, "{handoff:?}");
        assert!(handoff.err.contains("is ambiguous"), "{handoff:?}");
    }
}

/// `status` must not mistake two active nodes with the same `advertise` address for one node.
#[test]
fn shared_advertise_hides_no_split_brain_after_a_restart() {
    let mut cluster = Cluster::stopped(2, &["--advertise=127.0.0.1:1"]);
    for index in 0..2 {
        cluster.start_node(index);
    }

    // The nodes form one cluster, and then both crash.
    cluster.until(0, |status| status.contains("standbys=127.0.0.1:1"));
    for index in 0..2 {
        cluster.kill(index);
    }

    // On other ports, the nodes cannot reach each other. Both become active, and neither learns the
    // other's `advertise`.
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

    // `run` warns of the rejection, although the healthy node serves it. The job keeps `run` alive
    // until the rejection has arrived.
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

    // The round trip ensures that the node has accepted the only connection that it allows.
    let mut occupant = busy.connect();
    occupant.expect_no_reply();

    let servers = format!("--servers={},{}", healthy.address, busy.address());
    let status = outcome(fairlock(["status", &servers]));
    assert_eq!(status.code, 0, "{status:?}");
    assert!(status.out.contains(" busy "), "{status:?}");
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

/// The fake peer accepts connections, then either closes them or never replies.
#[test]
fn logs_peer_handshake_failures() {
    for (stays_open, expected) in [(false, "closed during handshake"), (true, "timed out")] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let other = listener.local_addr().expect("local address");
        std::thread::spawn(move || {
            let mut connections = Vec::new();
            for connection in listener.incoming() {
                if stays_open {
                    connections.push(connection);
                }
            }
        });

        let own = free_address().to_string();
        let list = format!("{own},{other}");
        let args = [
            "--cluster-mode=priority",
            "--peers",
            &list,
            "--node",
            &own,
            "--ephemeral",
        ];
        let mut process = Process::start(fairlock(args));

        let line = process.wait_for_stderr(expected);
        assert!(
            line.contains(&format!("cannot connect to peer peer={other}")),
            "{line}"
        );
    }
}

#[test]
fn raft_node_logs_rejection_during_outage() {
    let dir = TempDir::new("raft-rejection");
    let addresses: [String; 3] = std::array::from_fn(|_| free_address().to_string());
    let start = |index: usize| {
        // Each node has a different cluster secret.
        let secret = format!("secret number {index}");
        let secret_file = dir.write(&format!("secret-{index}"), &secret);

        let mut command = fairlock(["--cluster-mode", "raft", "--peers", &addresses.join(",")]);
        command.args(["--node", &addresses[index]]);
        command.args(["--cluster-secret-file", &secret_file]);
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
