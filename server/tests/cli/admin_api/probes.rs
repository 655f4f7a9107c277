//! The probes, and what else a node reports about its health and its peers.

use super::{AdminServer, hold};
use crate::exit;
use fairlock_test_support::{Process, RawClient, eventually, fairlock, free_address, outcome};
use rustix::process::Signal;
use serde_json::json;
use std::net::TcpListener;

#[test]
fn probes_during_shutdown() {
    let server = AdminServer::start(&["--admin", "127.0.0.1:0", "--drain-timeout", "60"], &[]);
    let ready = server.get("/readyz");
    assert_eq!((ready.status, ready.text()), (200, "ready: active\n"));
    assert_eq!(
        (server.get("/healthz").status, server.get("/healthz").text()),
        (200, "ok\n")
    );

    let mut client = server.client();
    // The unread replies keep the server draining.
    client.leave_replies_unread();
    server.process.signal(Signal::TERM);

    eventually("readiness reports the shutdown", || {
        let response = server.get("/readyz");
        (response.status, response.text()) == (503, "not ready: shutting down\n")
    });
    assert_eq!(server.get("/healthz").status, 200);
    assert_eq!(server.json("/status.json")["role"], "leaving");
}

#[test]
fn cluster_node_is_ready_only_once_it_has_a_role() {
    check_node_that_waits_for_a_peer();
    check_active_node_and_standby();
}

fn start_node(peers: &str, node: &str) -> AdminServer {
    let mut command = fairlock(["--peers", peers, "--node", node]);
    command.args(["--ephemeral", "--admin", "127.0.0.1:0"]);
    AdminServer::from_process(Process::start(command))
}

fn check_node_that_waits_for_a_peer() {
    // The first peer accepts connections but never replies, so the node keeps waiting for it.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let first = silent.local_addr().expect("bound").to_string();
    let own = free_address().to_string();
    let mut starting = start_node(&format!("{first},{own}"), &own);

    // The probe, the log and `status` give the same reason.
    assert_eq!(starting.get("/readyz").status, 503);
    let reason = format!("s more for {first}, which may be active");
    let logged = starting.process.wait_for_stderr("not serving yet");
    assert!(logged.contains(&reason), "{logged}");
    assert!(starting.get("/readyz").text().contains(&reason));

    let status = outcome(fairlock(["status", "--servers", &own]));
    assert_eq!(status.code, exit::FAILED);
    assert!(status.err.contains(&reason), "{}", status.err);

    assert_eq!(starting.get("/healthz").status, 200);
    assert_eq!(starting.json("/status.json")["ready"], false);
}

fn check_active_node_and_standby() {
    let first = free_address().to_string();
    let second = free_address().to_string();
    let list = format!("{first},{second}");
    let active = start_node(&list, &first);
    let standby = start_node(&list, &second);

    eventually("both are ready", || {
        [&active, &standby]
            .iter()
            .all(|node| node.get("/readyz").status == 200)
    });
    assert_eq!(active.get("/readyz").text(), "ready: active\n");
    assert_eq!(standby.get("/readyz").text(), "ready: standby\n");

    hold(&mut RawClient::connect(&first), b"k");
    eventually("the standby has caught up", || {
        let status = active.json("/status.json");
        let seen = status["nodes"].as_array().expect("nodes");
        assert_eq!(
            (&seen[0]["address"], &seen[0]["local"], &seen[0]["active"]),
            (&json!(first), &json!(true), &json!(true))
        );
        assert_eq!(
            (&seen[1]["address"], &seen[1]["local"], &seen[1]["active"]),
            (&json!(second), &json!(false), &json!(false))
        );
        for node in seen {
            assert_eq!(node["version"], env!("CARGO_PKG_VERSION"));
        }
        seen[1]["role"] == "standby" && seen[1]["synced"] == true && seen[1]["lag"] == 0
    });

    let metrics = active.scrape();
    for (series, value) in [
        (format!("fairlock_peer_up{{peer=\"{second}\"}}"), 1.0),
        (format!("fairlock_peer_synced{{peer=\"{second}\"}}"), 1.0),
        (
            format!("fairlock_replication_lag_entries{{peer=\"{second}\"}}"),
            0.0,
        ),
        ("fairlock_peer_problem".to_owned(), 0.0),
        ("fairlock_role{role=\"active\"}".to_owned(), 1.0),
    ] {
        assert_eq!(metrics.value(&series), value, "{series}");
    }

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
    let start = |node: &str, listen: &str| {
        let mut command = fairlock(["--peers", &list, "--node", node, "--listen", listen]);
        command.args(["--ephemeral", "--admin", "127.0.0.1:0"]);
        AdminServer::from_process(Process::start(command))
    };

    // The second node listens on another port than the one in `peers`.
    let healthy = start(&first, &first);
    let _misplaced = start(&second, "127.0.0.1:0");
    eventually("the gauge rises", || {
        healthy.scrape().value("fairlock_peer_problem") == 1.0
    });
}
