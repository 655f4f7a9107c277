//! Changes of the active node that must preserve grants and releases.

use super::harness::{Group, Harness, Pair, assert_prefix};
use crate::Input;
use crate::journal::{Durability, Fault};
use fairlock_protocol::Role;

/// Long enough for a failover, or for links to recover.
const SETTLE: u64 = 4000;

/// Starts a cluster whose merges take one round trip per record.
fn start<const N: usize>() -> Group<N> {
    let mut group = Group::new(|config| config.cluster.snapshot_chunk_bytes = 1);
    group.run(500);
    group
}

fn acquire(server: &mut Harness, key: &str) -> u64 {
    let client = server.connect();
    server.acquire(client, &format!("A {key} 600 -"))
}

fn request(server: &mut Harness, line: &str) -> String {
    let client = server.connect();
    server.request(client, line)
}

fn held(server: &Harness) -> Vec<u64> {
    let grants = server.node.engine().table().grants(server.now.time);
    let mut tokens: Vec<_> = grants.map(|grant| grant.token.get()).collect();
    tokens.sort();
    tokens
}

/// Heals a partition, and returns once node 0 has some of the grants of node 1.
fn start_merge<const N: usize>(group: &mut Group<N>) {
    group.blocked.retain(|&(from, to)| from.max(to) > 1);
    let started = (0..SETTLE).any(|_| {
        group.run(1);
        !held(&group.nodes[0]).is_empty()
    });
    assert!(started);
}

/// Isolates node 0, and returns the tokens that node 1 then grants.
fn split<const N: usize>() -> (Group<N>, Vec<u64>) {
    let mut group = start();
    group.isolate(0);
    group.run(SETTLE);
    let keys = (0..10).map(|n| format!("k{n}"));
    let tokens = keys.map(|key| acquire(&mut group.nodes[1], &key)).collect();
    group.run(10);
    (group, tokens)
}

#[test]
fn diverged_standby_merges() {
    let (mut group, tokens) = split::<3>();
    request(&mut group.nodes[1], &format!("R k0 {}", tokens[0]));
    group.run(10);
    group.blocked = vec![(0, 1), (1, 0)];
    group.run(SETTLE);
    assert_eq!(held(&group.nodes[0]), tokens[1..]);
    assert_eq!(held(&group.nodes[2]), tokens[1..]);
}

#[test]
fn redirects_wait_for_merge() {
    let (mut pair, tokens) = split::<2>();
    let client = pair.nodes[1].connect();
    pair.nodes[1].request(client, "H 1\nA k9 30 0");
    start_merge(&mut pair);
    assert_eq!(pair.nodes[1].request(client, "I k9"), "");
    assert_eq!(pair.nodes[1].node.status().active, None);
    pair.run(100);
    assert_eq!(held(&pair.nodes[0]), tokens);
    assert_eq!(pair.nodes[1].read(client), "M A k9 a:1\nM I k9 a:1\nN a:1");
}

#[test]
fn stalled_merge_fails_waiters_and_resumes() {
    let (mut pair, tokens) = split::<2>();
    let client = pair.nodes[1].connect();
    pair.nodes[1].request(client, "A k9 30 0");
    start_merge(&mut pair);
    pair.blocked = vec![(1, 0)];
    pair.run(SETTLE);
    assert_prefix(&pair.nodes[1].read(client), "E A k9 unavailable ");
    pair.blocked.clear();
    pair.run(SETTLE);
    assert_eq!(held(&pair.nodes[0]), tokens);
}

#[test]
fn releases_survive_handoff() {
    let mut group = start::<3>();
    let known = acquire(&mut group.nodes[0], "known");
    group.run(10);
    group.isolate(2);
    group.run(SETTLE);
    let [unknown, kept] = ["unknown", "kept"].map(|key| acquire(&mut group.nodes[2], key));
    let releases = format!("R known {known}\nR unknown {unknown}");
    assert_eq!(
        request(&mut group.nodes[0], &releases),
        "R known ok\nR unknown stale"
    );
    group.nodes[0].input(Input::Shutdown);
    group.run(SETTLE);
    group.isolate(0);
    group.run(SETTLE);
    assert_eq!(held(&group.nodes[1]), [kept]);
}

#[test]
fn merged_release_does_not_free_regranted_key() {
    let mut pair = start::<2>();
    let first = acquire(&mut pair.nodes[0], "k");
    pair.run(10);
    pair.isolate(0);
    pair.run(SETTLE);
    request(&mut pair.nodes[0], "A k 30 0");
    request(&mut pair.nodes[1], &format!("R k {first}"));
    let second = acquire(&mut pair.nodes[1], "k");
    pair.blocked.clear();
    pair.run(SETTLE);
    assert_eq!(held(&pair.nodes[0]), [second]);
}

#[test]
fn failed_journal_causes_handoff() {
    let mut pair = Pair::with_durability(Durability::Fsync, |_| {});
    pair.run(500);
    pair.nodes[0].disk.set_fault(Some(Fault::SyncFails));
    assert_prefix(
        &request(&mut pair.nodes[0], "A k 30 -"),
        "E A k unavailable ",
    );
    pair.run(SETTLE);
    acquire(&mut pair.nodes[1], "next");
    pair.nodes[0].disk.set_fault(None);
    pair.run(SETTLE);
    assert_eq!(pair.nodes[0].node.role(), Role::Active);
}

#[test]
fn failover_during_handoff_merges() {
    let mut pair = start::<2>();
    // The offer arrives. Its answer is late, and nothing else arrives before the failover.
    pair.blocked = vec![(1, 0)];
    pair.nodes[0].input(Input::Shutdown);
    pair.run(1);
    pair.isolate(0);
    let token = acquire(&mut pair.nodes[0], "k");
    pair.run(300);
    pair.blocked = vec![(0, 1)];
    let replaced = (0..SETTLE).any(|_| {
        pair.run(1);
        pair.nodes[1].node.role() == Role::Active
    });
    assert!(replaced);
    pair.blocked.clear();
    pair.run(SETTLE);
    assert_eq!(held(&pair.nodes[1]), [token]);
    assert_eq!(pair.nodes[0].exit, Some(Ok(())));
}

fn cluster_id(server: &mut Harness) -> Option<String> {
    let status = request(server, "S");
    Some(status.split_once(" cluster=")?.1.to_owned())
}

#[test]
fn winner_keeps_its_cluster_id() {
    let mut group = Group::<3>::new(|config| config.cluster.snapshot_chunk_bytes = 1);
    assert_eq!(group.nodes.each_mut().map(cluster_id), [None, None, None]);
    group.isolate(0);
    group.run(2 * SETTLE);
    let [winner, loser, standby] = group.nodes.each_mut().map(|node| cluster_id(node).unwrap());
    assert_ne!(winner, loser);
    assert_eq!(loser, standby);
    let client = group.nodes[1].connect();
    let hello = group.nodes[1].request(client, "H 1");
    let (_, hash) = hello.split_once(&format!(" cluster={loser} ")).unwrap();
    assert!(request(&mut group.nodes[0], "H 1").ends_with(hash));

    group.blocked.clear();
    group.run(SETTLE);
    for node in &mut group.nodes {
        assert_eq!(cluster_id(node).unwrap(), winner);
    }
    group.nodes[1].read(client);
    let replies = group.nodes[1].request(client, "I k\nP");
    assert_prefix(&replies, "H 1 role=standby");
    assert!(replies.ends_with(&format!(" cluster={winner} {hash}\nM I k a:1\nP")));
}

#[test]
fn new_cluster_id_precedes_deferred_grant() {
    let mut pair = Pair::new(|_| {});
    let client = pair.nodes[0].connect();
    let hello = pair.nodes[0].request(client, "H 1\nA k 30 0");
    assert!(!hello.contains("cluster="), "{hello}");
    pair.run(500);
    let id = cluster_id(&mut pair.nodes[0]).unwrap();
    let replies = pair.nodes[0].read(client);
    let (_, rest) = replies.split_once(&format!(" cluster={id} ")).unwrap();
    assert!(rest.contains("\nA k "), "{replies}");
}

#[test]
fn single_node_has_cluster_id_before_promotion() {
    let mut server = Harness::new(crate::Config::default(), Durability::Write);
    server.stalled = Some(crate::journal::Queue::Term);
    let id = cluster_id(&mut server);
    assert_eq!((server.node.role(), id.is_some()), (Role::Starting, true));
    server.resume_disk();
    assert_eq!(
        (server.node.role(), cluster_id(&mut server)),
        (Role::Active, id)
    );
}
