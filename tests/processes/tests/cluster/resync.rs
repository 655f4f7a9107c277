//! Replicas and journals across changes of the active node.

use fairlock_processes::network::Host::Node;
use fairlock_processes::network::Network;
use fairlock_test_support::{Cluster, RawClient, field};
use rustix::process::Signal;

/// After a handoff, the remaining standby resyncs with the successor. It must keep its replica
/// meanwhile, because that may become the only one.
#[test]
fn crash_right_after_handoff_loses_no_locks() {
    /// Enough keys that a resync from an empty replica would be slow enough to observe.
    const KEYS: usize = 50_000;
    /// The number of requests in flight.
    const BATCH: usize = 1000;

    // Fill the table. The leases of 600 s outlast the test.
    let mut cluster = Cluster::start(3);
    let mut client = RawClient::connect(cluster.address(0));
    for batch in 0..KEYS / BATCH {
        let requests: String = (0..BATCH)
            .map(|n| format!("A k{batch}.{n} 600 -\n"))
            .collect();
        client.send(requests.as_bytes());
        for _ in 0..BATCH {
            assert!(client.read_line().starts_with("A "));
        }
    }

    // Once node 2 has all locks, node 0 shuts down and hands off to node 1.
    let has_all_locks = |status: &str| field(status, "held") == KEYS.to_string();
    cluster.until(2, has_all_locks);
    cluster.node(0).signal(Signal::TERM);

    // Crash the successor as soon as the standby has resynced, or has dropped any lock to do so.
    let standby = cluster.address(2).to_string();
    cluster.until(1, |status| {
        !has_all_locks(&cluster.status(2)) || field(status, "standbys").contains(&standby)
    });
    cluster.kill(1);

    let status = cluster.until(2, |status| field(status, "role") == "active");
    assert!(has_all_locks(&status), "{status}");
}

/// Node 2 stops on the losing side of a split brain. If a later restart of the cluster chose its
/// journal, the locks that were granted after the merge would be lost.
#[test]
fn journal_from_losing_side_does_not_win() {
    let Some(network) = Network::create(3) else {
        return;
    };
    let mut cluster = Cluster::at(network.addresses(), &["--insecure"], network.prefix());
    for index in 0..3 {
        cluster.start_node(index);
    }
    cluster.until_synced(0);

    // During a split brain, nodes 1 and 2 grant a lock.
    network.partition(Node(0), Node(1));
    network.partition(Node(0), Node(2));
    cluster.until_synced_among(1, |index| index == 2);
    let merged = RawClient::connect(cluster.address(1)).acquire("A merged 600 5");
    cluster.until(2, |status| field(status, "held") == "1");

    // A graceful stop completes the journal, which ends in the term of the losing side.
    cluster.stop(2);

    // Node 0 wins the merge, and grants another lock that node 2 never sees.
    network.heal();
    cluster.until(0, |status| field(status, "held") == "1");
    let later = RawClient::connect(cluster.address(0)).acquire("A later 600 5");
    cluster.kill(1);
    cluster.kill(0);

    // After a full restart, both locks must be there.
    for index in 0..3 {
        cluster.start_node(index);
    }
    cluster.until_synced(0);
    let mut client = RawClient::connect(cluster.address(0));
    for (key, token) in [("merged", merged), ("later", later)] {
        let reply = client.request(&format!("I {key}"));
        assert!(
            reply.starts_with(&format!("I {key} held {token} ")),
            "{reply}"
        );
    }
}
