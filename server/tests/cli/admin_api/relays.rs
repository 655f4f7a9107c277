//! Relayed connections in `status`, the metrics and the JSON.

use super::AdminServer;
use fairlock_test_support::{Process, eventually, fairlock, field, free_address, outcome, until};
use serde_json::Value;

const GAUGE: &str = "fairlock_connections_relayed";

fn start(peers: &[String], index: usize) -> AdminServer {
    let mut command = fairlock(["--cluster-mode", "priority", "--ephemeral"]);
    command.args(["--peers", &peers.join(","), "--node", &peers[index]]);
    command.args(["--admin", "127.0.0.1:0"]);
    AdminServer::from_process(Process::start(command))
}

#[test]
fn relays_are_reported_while_they_last() {
    let peers = [free_address().to_string(), free_address().to_string()];
    let active = start(&peers, 0);
    let standby = start(&peers, 1);
    until(&mut standby.client(), "S", |status| {
        field(status, "role") == "standby" && field(status, "active") == active.address
    });

    let status = || outcome(fairlock(["status", "--servers", &standby.address]));
    let relay = || {
        let mut client = standby.client();
        let hello = client.request(&format!("H 1 relay={}", active.address));
        assert_eq!(field(&hello, "node"), active.address);
        client
    };

    // Only the standby counts the connections.
    let clients = [relay(), relay()];
    assert_eq!(standby.scrape().value(GAUGE), 2.0);
    assert_eq!(standby.json("/status.json")["relays"], 2);
    assert_eq!(active.scrape().value(GAUGE), 0.0);
    assert_eq!(active.json("/status.json")["relays"], 0);

    let json = outcome(fairlock(["status", "--json", "--servers", &active.address]));
    let json: Value = serde_json::from_str(&json.out).expect(&json.err);
    assert_eq!(json["nodes"][0]["relays"], 0);
    assert_eq!(json["nodes"][1]["relays"], 2);

    // The command warns and names the remedy, but succeeds, because the clients are served.
    let warned = status();
    let warning = format!("{} relays 2 connections", standby.address);
    assert_eq!(warned.code, 0, "{warned:?}");
    assert!(warned.err.contains(&warning), "{warned:?}");
    assert!(
        warned.err.contains("open the active node's port"),
        "{warned:?}"
    );

    // The reports end with the connections.
    drop(clients);
    eventually("no relays", || standby.scrape().value(GAUGE) == 0.0);
    assert_eq!(status().err, "");
}
