//! The cluster ID and the time in the active role, by which clients choose between nodes.

use super::harness::{FAILURE_TIMEOUT, Group, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use super::merge::{request, start};
use crate::Config;
use crate::journal::{DiskQueue, Durability};
use fairlock_protocol::Role;

fn cluster_id(server: &mut Harness) -> Option<String> {
    let status = request(server, "S");
    Some(status.split_once(" cluster=")?.1.to_owned())
}

#[test]
fn winner_keeps_its_cluster_id() {
    let mut group = Group::<3>::new(|config| config.cluster.snapshot_chunk_bytes = 1);
    assert_eq!(group.nodes.each_mut().map(cluster_id), [None, None, None]);

    // Each side of a partition starts a cluster of its own.
    group.isolate(0);
    group.run(2 * SETTLE);
    let [winner, loser, standby] = group.nodes.each_mut().map(|node| cluster_id(node).unwrap());
    assert_ne!(winner, loser);
    assert_eq!(loser, standby);

    // The `peers_hash`, which follows the cluster ID, is the same on both sides.
    let client = group.nodes[1].connect();
    let hello = group.nodes[1].request(client, "H 1");
    let (_, hash) = hello.split_once(&format!(" cluster={loser} ")).unwrap();
    let (hash, _) = hash.split_once(" active_for=").unwrap();
    assert!(request(&mut group.nodes[0], "H 1").contains(hash));

    // The partition ends, and all nodes adopt the ID of node 0, which has the highest priority.
    group.blocked.clear();
    group.run(SETTLE);
    for node in &mut group.nodes {
        assert_eq!(cluster_id(node).unwrap(), winner);
    }

    // A client of the loser gets a new hello before its next reply.
    group.nodes[1].read(client);
    let replies = group.nodes[1].request(client, "I k\nP");
    assert_prefix(&replies, "H 1 role=standby");
    assert!(replies.ends_with(&format!(" cluster={winner} {hash}\nM I k a:1\nP")));
}

#[test]
fn new_cluster_id_precedes_deferred_grant() {
    let mut pair = Pair::new(|_| {});

    // No cluster exists yet, so the hello has no ID and the acquire is deferred.
    let client = pair.nodes[0].connect();
    let hello = pair.nodes[0].request(client, "H 1\nA k 30 0");
    assert!(!hello.contains("cluster="), "{hello}");

    // The node repeats its hello, now with the ID, before it sends the grant.
    pair.run(STARTUP);
    let id = cluster_id(&mut pair.nodes[0]).unwrap();
    let replies = pair.nodes[0].read(client);
    let (_, rest) = replies.split_once(&format!(" cluster={id} ")).unwrap();
    assert!(rest.contains("\nA k "), "{replies}");
}

#[test]
fn single_node_has_cluster_id_before_promotion() {
    let mut server = Harness::new(Config::default(), Durability::Write);
    server.stalled = Some(DiskQueue::Term);
    let id = cluster_id(&mut server);
    assert_eq!(server.node.role(), Role::Starting);
    assert!(id.is_some());

    server.resume_disk();
    assert_eq!(server.node.role(), Role::Active);
    assert_eq!(cluster_id(&mut server), id);
}

#[test]
fn hello_has_time_in_role_while_peer_is_absent() {
    let active_for = |server: &mut Harness| {
        let hello = request(server, "H 1");
        let (_, seconds) = hello.split_once(" active_for=")?;
        seconds.parse::<f64>().ok().map(f64::round)
    };

    let mut pair = start::<2>();
    pair.run(500);
    assert_eq!(pair.nodes.each_mut().map(active_for), [None, None]);

    // Node 0 has been active from the start, and node 1 since the failure timeout elapsed.
    pair.isolate(0);
    pair.run(SETTLE);
    let millis = [STARTUP + 500 + SETTLE, SETTLE - FAILURE_TIMEOUT];
    let seconds = millis.map(|millis| Some(millis as f64 / 1000.0));
    assert_eq!(pair.nodes.each_mut().map(active_for), seconds);
}
