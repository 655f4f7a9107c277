//! Which connections a standby relays, and how they count.

use super::harness::{Group, Harness, STARTUP, assert_prefix};
use crate::config::Secret;
use crate::{Config, Input};

/// Returns three nodes, of which the first is active.
fn cluster(configure: impl Fn(&mut Config)) -> Group<3> {
    let mut group = Group::new(configure);
    group.run(STARTUP);
    group
}

/// Sends `lines` on a new connection, and returns the node's own replies.
fn greet(node: &mut Harness, lines: &str) -> String {
    let socket = node.connect();
    node.request(socket, lines)
}

#[test]
fn standby_forwards_the_hello_and_what_follows_it() {
    let [_, standby, _] = &mut cluster(|_| {}).nodes;
    assert_eq!(greet(standby, "H 1 relay=a:1 future=1\r\nP"), "");

    let request = standby.relays.pop().unwrap();
    assert_eq!(request.active, "a:1");
    assert_eq!(request.data, b"H 1 relay=a:1 future=1 relayed=1\nP\n");
    assert_eq!(standby.node.status().relays, 1);
}

#[test]
fn active_node_confirms_a_relayed_hello() {
    let [active, _, _] = &mut cluster(|_| {}).nodes;
    assert!(greet(active, "H 1 relay=a:1 relayed=1").contains(" relayed=1 "));
    assert!(!greet(active, "H 1").contains("relayed"));
}

#[test]
fn only_the_active_node_is_relayed_to_and_only_once() {
    let [active, standby, _] = &mut cluster(|_| {}).nodes;
    for fields in ["relay=b:1", "relay=c:1", "relay=x:1", "relay=a:1 relayed=1"] {
        let reply = greet(standby, &format!("H 1 {fields}"));
        assert_prefix(&reply, "H 1 role=standby node=b:1");
    }
    assert_prefix(&greet(active, "H 1 relay=a:1"), "H 1 role=active node=a:1");

    assert!(standby.relays.is_empty() && active.relays.is_empty());
}

#[test]
fn relay_needs_a_login() {
    let mut group = cluster(|config| config.secrets = vec![Secret::new("right")]);
    let standby = &mut group.nodes[1];

    for fields in ["", " auth=wrong"] {
        let reply = greet(standby, &format!("H 1 relay=a:1{fields}"));
        assert_prefix(&reply, "E H - auth");
    }
    assert!(standby.relays.is_empty());

    greet(standby, "H 1 relay=a:1 auth=right");
    assert_eq!(
        standby.relays[0].data,
        b"H 1 relay=a:1 auth=right relayed=1\n"
    );
}

#[test]
fn relay_counts_twice_until_it_closes() {
    let [_, standby, _] = &mut cluster(|config| config.max_connections = 2).nodes;
    let relayed = standby.connect();
    standby.request(relayed, "H 1 relay=a:1");
    assert!(greet(standby, "H 1").contains("max_connections reached"));

    standby.input(Input::Closed(relayed));
    assert_eq!(standby.node.status().relays, 0);
    assert_prefix(&greet(standby, "H 1"), "H 1 role=standby");
}

#[test]
fn shutdown_closes_the_relays() {
    let [_, standby, _] = &mut cluster(|_| {}).nodes;
    let relayed = standby.connect();
    standby.request(relayed, "H 1 relay=a:1");

    standby.input(Input::Shutdown);
    assert!(standby.sockets[&relayed].closed);
}
