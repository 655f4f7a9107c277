//! The cluster ID and the time in the active role, by which clients choose between nodes.

use super::harness::{FAILURE_TIMEOUT, Group, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use super::merge::request;
use crate::Config;
use crate::journal::{DiskQueue, Durability};
use fairlock_protocol::Role;

/// Returns the value of the first `name=value` in `reply`.
fn field<'a>(reply: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = reply
        .split_whitespace()
        .filter_map(|word| word.split_once('='));
    let (_, value) = fields.find(|&(found, _)| found == name)?;
    Some(value)
}

fn cluster_id(server: &mut Harness) -> Option<String> {
    let status = request(server, "S");
    field(&status, "cluster").map(str::to_owned)
}

/// Returns the `active_for` of a hello, rounded to whole seconds.
fn active_for(server: &mut Harness) -> Option<u64> {
    let hello = request(server, "H 1");
    let seconds: f64 = field(&hello, "active_for")?.parse().expect(&hello);
    Some(seconds.round() as u64)
}

#[test]
fn winner_keeps_its_cluster_id() {
    // Tiny chunks spread the merge and the snapshots over many steps.
    let mut group = Group::<3>::new(|config| config.cluster.snapshot_chunk_bytes = 1);
    assert_eq!(group.nodes.each_mut().map(cluster_id), [None, None, None]);

    // Each side of a partition starts a cluster of its own. The wait exceeds `DISCOVERY_TIMEOUT`,
    // for which the nodes first wait for their absent peers.
    group.isolate(0);
    group.run(2 * SETTLE);
    let [winner, loser, standby] = group.nodes.each_mut().map(|node| cluster_id(node).unwrap());
    assert_ne!(winner, loser);
    assert_eq!(loser, standby);

    // A hello has the cluster ID of its side, but the `peers_hash` is the same on both.
    let client = group.nodes[1].connect();
    let hello = group.nodes[1].request(client, "H 1");
    assert_eq!(field(&hello, "cluster"), Some(loser.as_str()));
    let hash = field(&hello, "peers_hash").expect(&hello);
    let winner_hello = request(&mut group.nodes[0], "H 1");
    assert_eq!(field(&winner_hello, "peers_hash"), Some(hash));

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
    assert!(replies.ends_with(&format!(
        " cluster={winner} peers_hash={hash} chains=1\nM I k a:1\nP"
    )));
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
    // The node cannot become active until it has written its term.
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
    const SECOND: u64 = 1000;
    /// The time before the partition: at least `STARTUP`, and a whole number of seconds.
    const CONNECTED: u64 = STARTUP.next_multiple_of(SECOND);

    let mut pair = Pair::new(|_| {});
    pair.run(CONNECTED);
    assert_eq!(active_for(&mut pair.nodes[0]), None);
    assert_eq!(active_for(&mut pair.nodes[1]), None);

    pair.isolate(0);
    pair.run(SETTLE);

    // Node 0 has been active from the start, and node 1 since the failure timeout elapsed.
    let since_start = (CONNECTED + SETTLE) / SECOND;
    let since_failover = (SETTLE - FAILURE_TIMEOUT) / SECOND;
    assert_eq!(active_for(&mut pair.nodes[0]), Some(since_start));
    assert_eq!(active_for(&mut pair.nodes[1]), Some(since_failover));
}
