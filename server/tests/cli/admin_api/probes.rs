//! The probes, and what else a node reports about its health and its peers.

use super::{AdminServer, hold};
use crate::exit;
use fairlock_test_support::{Process, RawClient, eventually, fairlock, free_address, outcome};
use rustix::process::Signal;
use std::net::TcpListener;

#[test]
fn draining_node_is_healthy_but_not_ready() {
    // The drain timeout outlasts the test.
    let server = AdminServer::start(&["--admin", "127.0.0.1:0", "--drain-timeout", "60"], &[]);
    let ready = server.get("/readyz");
    assert_eq!((ready.status, ready.text()), (200, "ready: active\n"));
    let health = server.get("/healthz");
    assert_eq!((health.status, health.text()), (200, "ok\n"));

    // The unread replies keep the server draining.
    let mut client = server.client();
    client.leave_replies_unread();
    server.process.signal(Signal::TERM);

    eventually("readiness reports the shutdown", || {
        let response = server.get("/readyz");
        (response.status, response.text()) == (503, "not ready: shutting down\n")
    });
    assert_eq!(server.get("/healthz").status, 200);
    assert_eq!(server.json("/status.json")["role"], "leaving");
}

/// A node must not report that it is ready before it has a role.
#[test]
fn cluster_nodes_report_readiness_and_peers() {
    check_node_that_waits_for_a_peer();
    check_active_node_and_standby();
}

/// Starts the node that is `node` in `peers`, with extra arguments.
fn start_node(peers: &str, node: &str, arguments: &[&str]) -> AdminServer {
    let mut command = fairlock(["--cluster-mode=priority", "--peers", peers, "--node", node]);
    command.args(["--ephemeral", "--admin", "127.0.0.1:0"]);
    command.args(arguments);
    AdminServer::from_process(Process::start(command))
}

fn check_node_that_waits_for_a_peer() {
    // The first peer accepts connections but never replies, so the node keeps waiting for it.
    // The default `discovery_timeout` of 30 s outlasts these checks.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let first = silent.local_addr().expect("bound").to_string();
    let own = free_address().to_string();
    let mut starting = start_node(&format!("{first},{own}"), &own, &[]);
    assert_eq!(starting.get("/readyz").status, 503);

    // The log, the probe and `status` give the same reason. It follows a varying number of seconds.
    let reason = format!("s more for {first}, which may be active");
    let logged = starting.process.wait_for_stderr("not serving yet");
    assert!(logged.contains(&reason), "{logged}");
    assert!(starting.get("/readyz").text().contains(&reason));

    let status = outcome(fairlock(["status", "--servers", &own]));
    assert_eq!(status.code, exit::FAILED);
    assert!(status.err.contains(&reason), "{}", status.err);

    // The node is alive nevertheless.
    assert_eq!(starting.get("/healthz").status, 200);
    assert_eq!(starting.json("/status.json")["ready"], false);
}

fn check_active_node_and_standby() {
    let first = free_address().to_string();
    let second = free_address().to_string();
    let list = format!("{first},{second}");
    let active = start_node(&list, &first, &[]);
    let standby = start_node(&list, &second, &[]);

    eventually("both are ready", || {
        [&active, &standby]
            .iter()
            .all(|node| node.get("/readyz").status == 200)
    });
    assert_eq!(active.get("/readyz").text(), "ready: active\n");
    assert_eq!(standby.get("/readyz").text(), "ready: standby\n");

    hold(&mut RawClient::connect(&first), b"k");

    // The active node lists itself and then the standby.
    let status = active.json("/status.json");
    let nodes = status["nodes"].as_array().expect("nodes");
    assert_eq!(nodes[0]["address"], first);
    assert_eq!(nodes[0]["local"], true);
    assert_eq!(nodes[0]["active"], true);
    assert_eq!(nodes[1]["address"], second);
    assert_eq!(nodes[1]["local"], false);
    assert_eq!(nodes[1]["active"], false);
    for node in nodes {
        assert_eq!(node["version"], env!("CARGO_PKG_VERSION"));
    }

    eventually("the standby has caught up", || {
        let peer = &active.json("/status.json")["nodes"][1];
        peer["role"] == "standby" && peer["synced"] == true && peer["lag"] == 0
    });

    // The active node's metrics agree.
    let metrics = active.scrape();
    let of_standby = |name: &str| metrics.value(&format!("{name}{{peer=\"{second}\"}}"));
    assert_eq!(of_standby("fairlock_peer_up"), 1.0);
    assert_eq!(of_standby("fairlock_peer_synced"), 1.0);
    assert_eq!(of_standby("fairlock_replication_lag_entries"), 0.0);
    assert_eq!(metrics.value("fairlock_peer_problem"), 0.0);
    assert_eq!(metrics.value("fairlock_role{role=\"active\"}"), 1.0);

    // The standby reports the active node and the replicated lock.
    let status = standby.json("/status.json");
    assert_eq!(status["role"], "standby");
    assert_eq!(status["active"], first);
    assert_eq!(status["held"], 1);
    assert_eq!(
        standby.json("/locks.json")["locks"][0]["key"],
        "k",
        "a standby lists its replica"
    );
}

#[test]
fn metrics_report_a_peer_that_cannot_be_dialed() {
    let first = free_address().to_string();
    let second = free_address().to_string();
    let list = format!("{first},{second}");

    // The second node listens on another port than the one in `peers`.
    let healthy = start_node(&list, &first, &["--listen", &first]);
    let _misplaced = start_node(&list, &second, &["--listen", "127.0.0.1:0"]);
    eventually("the gauge rises", || {
        healthy.scrape().value("fairlock_peer_problem") == 1.0
    });
}
