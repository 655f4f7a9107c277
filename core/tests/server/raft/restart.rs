//! The state that survives a restart of all nodes.

use crate::nodes::Cluster;
use fairlock::__internal::server::view;
use fairlock::Server;
use fairlock::server::ClusterMode::Raft;
use fairlock_test_support::{RawClient, token, until};

#[test]
fn members_share_a_persistent_cluster_id() {
    let mut cluster = Cluster::running(Raft, 3);
    let id = cluster.connect(0).cluster_id();
    let field = format!(" cluster={id}");
    for index in 0..3 {
        until(&mut cluster.connect(index), "S", |status| {
            status.contains(&field)
        });
    }

    // A member remembers the ID even without a quorum.
    for index in 0..3 {
        cluster.kill(index);
    }
    cluster.start(2);
    until(&mut cluster.connect(2), "S", |status| {
        status.contains(&field)
    });

    // The hello ends with the ID, so it has no `peers_hash`. Clients must not treat Raft clusters
    // with the same `peers` as one.
    assert!(cluster.connect(2).request("H 1").contains(&field));

    // Another cluster has another ID.
    let other = Cluster::running(Raft, 3);
    assert_ne!(other.connect(0).cluster_id(), id);
}

/// Acquires new keys until `leader` has compacted its log, and returns their tokens.
fn acquire_until_compacted(leader: &Server, client: &mut RawClient) -> Vec<u64> {
    // Compaction is due after 8 MiB, or about 16,000 keys of this length.
    const KEY_LENGTH: usize = 512;
    // Compaction runs in the background, so this limit has a wide margin.
    const MAX_KEYS: usize = 200_000;
    const BATCH_SIZE: usize = 100;

    let view = view(leader);
    let mut tokens = Vec::new();
    let raft_status = || {
        view.status()
            .expect("a running node")
            .raft
            .expect("a Raft node")
    };
    while raft_status().snapshot_index == 0 {
        assert!(tokens.len() < MAX_KEYS, "the log was not compacted");

        let keys = tokens.len()..tokens.len() + BATCH_SIZE;
        let lines = String::from_iter(keys.map(|key| format!("A {key:0KEY_LENGTH$} 600 0\n")));
        client.send(lines.as_bytes());
        for _ in 0..BATCH_SIZE {
            tokens.push(token(&client.read_line()));
        }
    }
    tokens
}

#[test]
fn restart_recovers_compacted_log() {
    let mut cluster = Cluster::running(Raft, 3);

    // Node 1 takes over, with node 2 as its only standby.
    cluster.kill(0);
    let mut client = cluster.until_active(1, 1);

    // Node 0 misses records that the new leader, node 1, then compacts.
    let leader = cluster.nodes[1].as_ref().unwrap();
    let tokens = acquire_until_compacted(leader, &mut client);

    // Node 1 recovers from its snapshot, and is the only node that can bring node 0 up to date.
    cluster.kill(1);
    cluster.kill(2);
    cluster.start(0);
    cluster.start(1);

    let status = cluster.connect(1).request("S");
    assert!(!status.contains("problem"), "{status}");

    // Recovery, the transfer and the handoff each take seconds on a loaded machine.
    let held = format!(" held={} ", tokens.len());
    let is_complete = |status: &str| status.contains(&held);
    until(&mut cluster.connect(1), "S", is_complete);
    until(&mut cluster.connect(0), "S", is_complete);

    // Both nodes still have every lock after node 0 has taken over.
    let mut client = cluster.until_active(0, 1);
    assert!(is_complete(&client.request("S")));
    until(&mut cluster.connect(1), "S", is_complete);

    // New tokens continue above those in the snapshot.
    let next = client.acquire("A k 60 0");
    assert!(next > *tokens.last().unwrap());
}

#[test]
fn restart_keeps_elapsed_min_hold() {
    // All in seconds. The time that passes before the restart must exceed the tolerance.
    const MIN_HOLD: f64 = 600.0;
    const ELAPSED: f64 = 2.0;
    const TOLERANCE: f64 = 1.0;

    let mut cluster = Cluster::running(Raft, 3);
    let mut client = cluster.connect(0);
    client.acquire(&format!("A k 0.001 0 min_hold={MIN_HOLD}"));

    let remaining = |reply: &str| -> f64 {
        // The reply is `I key held token remaining …`.
        let field = reply.split(' ').nth(4).expect("a held key");
        field.parse().expect("seconds")
    };

    // Wait until the lease of 1 ms has ended and part of the minimum hold time has passed. The
    // lower bound excludes a reply that still reports the lease.
    until(&mut client, "I k", |reply| {
        (1.0..MIN_HOLD - ELAPSED).contains(&remaining(reply))
    });

    // The leader is killed last, so that no failover happens.
    for index in (0..3).rev() {
        cluster.kill(index);
    }
    for index in 0..3 {
        cluster.start(index);
    }

    // Node 0 leads the other two again, and the minimum hold time has not restarted.
    let mut client = cluster.until_active(0, 2);
    let after_restart = remaining(&client.request("I k"));
    assert!(
        after_restart < MIN_HOLD - ELAPSED + TOLERANCE,
        "{after_restart}"
    );
}
