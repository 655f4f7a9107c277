//! Recovery from the journals after all nodes have stopped.

use crate::strace::Strace;
use fairlock_test_support::{Cluster, RawClient, field, skip, wait_for};
use rustix::process::Signal;

/// Lets a node that starts alone become active after half a second.
const SHORT_DISCOVERY: &str = "--discovery-timeout=0.5";

/// The file of a node's second snapshot until the rename that completes it.
const SECOND_SNAPSHOT: &str = "journal/0000000002.snapshot.tmp";

/// Waits until one of `nodes` is active, and connects to it.
fn connect_to_active(cluster: &Cluster, nodes: &[usize]) -> RawClient {
    let is_active = |index: &usize| field(&cluster.status(*index), "role") == "active";
    let active = wait_for("an active node", || nodes.iter().copied().find(is_active));
    cluster.node(active).connect()
}

#[track_caller]
fn assert_free(client: &mut RawClient, key: &str) {
    let reply = client.request(&format!("I {key}"));
    assert!(reply.starts_with(&format!("I {key} free ")), "{reply}");
}

#[track_caller]
fn assert_held(client: &mut RawClient, key: &str, token: u64) {
    let reply = client.request(&format!("I {key}"));
    let held = format!("I {key} held {token} ");
    assert!(reply.starts_with(&held), "{reply}, not {held}");
}

#[test]
fn newest_journal_wins_in_any_start_order() {
    let orders = [
        [2, 1, 0],
        [2, 0, 1],
        [1, 0, 2],
        [1, 2, 0],
        [0, 2, 1],
        [0, 1, 2],
    ];
    for order in orders {
        println!("start order {order:?}");

        // Node 0 grants two locks, and replicates them to node 1.
        let mut cluster = Cluster::start(3);
        let mut client = cluster.node(0).connect();
        let old = client.acquire("A old 600 5");
        let ended = client.acquire("A ended 600 5");
        cluster.until_synced_among(0, |index| index == 1);
        cluster.until(1, |status| field(status, "held") == "2");

        // Node 1 takes over, so the journal of node 0 misses these changes.
        cluster.kill(0);
        cluster.until_synced_among(1, |index| index == 2);
        let mut client = cluster.node(1).connect();
        let new = client.acquire("A new 600 5");
        assert_eq!(client.request(&format!("R ended {ended}")), "R ended ok");

        // Kill the standby first, so that it cannot take over and start a higher term.
        cluster.kill(2);
        cluster.kill(1);
        for index in order {
            cluster.start_node(index);
        }

        // The recovered state includes the changes that node 0 missed.
        let mut client = connect_to_active(&cluster, &[0, 1, 2]);
        assert_held(&mut client, "old", old);
        assert_held(&mut client, "new", new);
        assert_free(&mut client, "ended");
        assert!(client.acquire("A next 600 5") > new);
    }
}

/// The kill races with the new node's first writes to its journal, so the test has many rounds.
#[test]
fn first_grants_survive_immediate_kill() {
    const ROUNDS: usize = 20;

    for _ in 0..ROUNDS {
        // Do not wait for the cluster to form. Node 0 defers the first request until it is active.
        let mut cluster = Cluster::stopped(2, &[]);
        cluster.start_node(0);
        cluster.start_node(1);
        let mut client = cluster.node(0).connect();
        let released = client.acquire("A released 600 5");
        let held = client.acquire("A held 600 5");
        assert_eq!(
            client.request(&format!("R released {released}")),
            "R released ok"
        );

        cluster.kill(0);
        // Node 1 may have taken over without the last entries, so its journal is removed.
        cluster.kill(1);
        std::fs::remove_dir_all(cluster.data_dir(1)).expect("remove directory");

        // The journal of node 0 alone has everything that it acknowledged.
        cluster.start_node(0);
        cluster.start_node(1);
        let mut client = connect_to_active(&cluster, &[0, 1]);
        assert_held(&mut client, "held", held);
        assert_free(&mut client, "released");
        assert!(client.acquire("A next 600 5") > held);
    }
}

/// Blocks the rename of the node's second snapshot. Returns `None` if strace is unavailable.
fn delay_rename(cluster: &Cluster, index: usize) -> Option<Strace> {
    let path = cluster.data_dir(index).join(SECOND_SNAPSHOT);
    let path = path.to_str().expect("UTF-8 path");

    // The delay is in microseconds. A minute outlasts the test.
    let delay = "--inject=/^rename:delay_enter=60000000";
    Strace::attach(cluster.node(index), &[delay, "-P", path])
}

#[test]
fn grants_survive_kill_before_snapshot_rename() {
    // A split brain makes the logs diverge, so that node 1 has to install a snapshot.
    let mut cluster = Cluster::stopped(2, &[SHORT_DISCOVERY]);
    cluster.start_node(1);
    cluster.until(1, |status| field(status, "role") == "active");
    cluster.node(1).pause();
    cluster.start_node(0);
    cluster.until(0, |status| field(status, "role") == "active");

    let released = cluster.node(0).connect().acquire("A released 600 5");
    let Some(strace) = delay_rename(&cluster, 1) else {
        return skip("delayed snapshot rename: needs strace");
    };

    // Node 1 installs the snapshot and replicates one more grant.
    cluster.node(1).resume();
    cluster.until_synced(0);
    let mut client = cluster.node(0).connect();
    let replicated = client.acquire("A replicated 600 5");
    cluster.until(1, |status| field(status, "held") == "2");

    // Node 1 takes over while the rename of its snapshot is still blocked.
    cluster.kill(0);
    cluster.until(1, |status| field(status, "role") == "active");
    let mut client = cluster.node(1).connect();
    // A longer lease would wait for the rename (Durability 8).
    let held = client.acquire("A held 30 5");
    assert_eq!(
        client.request(&format!("R released {released}")),
        "R released ok"
    );

    // The process cannot exit until strace detaches.
    cluster.node(1).signal(Signal::KILL);
    drop(strace);
    cluster.kill(1);
    assert!(cluster.data_dir(1).join(SECOND_SNAPSHOT).exists());

    // The grants from before and after the failover are recovered, in either start order.
    for order in [[0, 1], [1, 0]] {
        for index in order {
            cluster.start_node(index);
        }
        let mut client = connect_to_active(&cluster, &[0, 1]);
        assert_held(&mut client, "replicated", replicated);
        assert_held(&mut client, "held", held);
        assert_free(&mut client, "released");

        for index in order {
            cluster.kill(index);
        }
    }
}

#[test]
fn tokens_increase_despite_late_journal() {
    let mut cluster = Cluster::start_with(2, &[SHORT_DISCOVERY]);
    let mut client = cluster.node(0).connect();
    client.acquire("A old 600 5");
    cluster.until(1, |status| field(status, "held") == "1");

    // Only the journal of node 0 has this grant.
    cluster.kill(1);
    let newest = client.acquire("A newest 600 5");
    cluster.kill(0);

    // Node 1 restarts alone, and must still issue higher tokens.
    cluster.start_node(1);
    cluster.until(1, |status| field(status, "role") == "active");
    let mut client = cluster.node(1).connect();
    let first = client.acquire("A first 600 5");
    assert!(first > newest, "{first} after {newest}");

    // So must node 0, once it has rejoined and taken over.
    cluster.start_node(0);
    cluster.until_synced(0);
    let mut client = cluster.node(0).connect();
    assert_held(&mut client, "first", first);
    let last = client.acquire("A last 600 5");
    assert!(last > first, "{last} after {first}");
}

/// This loss of a lock is documented: node 0 starts after node 1 has stopped waiting for it
/// (Durability 7).
#[test]
fn late_journal_is_replaced_with_warning() {
    let mut cluster = Cluster::start_with(2, &[SHORT_DISCOVERY]);
    cluster.kill(1);
    cluster.node(0).connect().acquire("A k 600 5");
    cluster.kill(0);

    // Node 1 becomes active without the lock, before node 0 returns with it.
    cluster.start_node(1);
    cluster.until(1, |status| field(status, "role") == "active");

    // Node 0 discards its lock, and stays without it when it becomes active again.
    cluster.start_node(0);
    cluster.until_logged(
        0,
        "WARN replacing recovered locks with the active node's state held=1",
    );

    cluster.until_synced(0);
    assert_free(&mut cluster.node(0).connect(), "k");
}
