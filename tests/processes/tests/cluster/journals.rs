//! Recovery from the journals after all nodes have stopped.

use fairlock_test_support::{Cluster, RawClient, TIMEOUT, field, skip, until};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// The file of a node's second snapshot until the rename that completes it.
const SECOND_SNAPSHOT: &str = "journal/0000000002.snapshot.tmp";

/// Waits until one of `nodes` is active, and returns its index.
fn active(cluster: &Cluster, nodes: &[usize]) -> usize {
    let started = Instant::now();
    loop {
        for index in nodes {
            if field(&cluster.status(*index), "role") == "active" {
                return *index;
            }
        }
        assert!(started.elapsed() < TIMEOUT, "no active node");
    }
}

fn assert_held(client: &mut RawClient, key: &str, token: u64) {
    let reply = client.request(&format!("I {key}"));
    let held = format!("I {key} held {token} ");
    assert!(reply.starts_with(&held), "{reply}, not {held}");
}

#[test]
fn newest_journal_wins_in_any_start_order() {
    for order in [
        [2, 1, 0],
        [2, 0, 1],
        [1, 0, 2],
        [1, 2, 0],
        [0, 2, 1],
        [0, 1, 2],
    ] {
        let mut cluster = Cluster::start(3);
        let mut client = RawClient::connect(cluster.address(0));
        let old = client.acquire("A old 600 5");
        let ended = client.acquire("A ended 600 5");
        cluster.until_synced_among(0, |index| index == 1);
        until(&mut RawClient::connect(cluster.address(1)), "S", |status| {
            field(status, "held") == "2"
        });

        // Node 1 takes over, so the journal of node 0 misses these changes.
        cluster.kill(0);
        cluster.until_synced_among(1, |index| index == 2);
        let mut client = RawClient::connect(cluster.address(1));
        let new = client.acquire("A new 600 5");
        assert_eq!(client.request(&format!("R ended {ended}")), "R ended ok");

        // Kill the standby first, so that it cannot take over and start a higher term.
        cluster.kill(2);
        cluster.kill(1);
        for index in order {
            cluster.start_node(index);
        }

        // The recovered state includes the changes that node 0 missed.
        let mut client = RawClient::connect(cluster.address(active(&cluster, &[0, 1, 2])));
        for (key, token) in [("old", old), ("new", new)] {
            assert_held(&mut client, key, token);
        }
        let reply = client.request("I ended");
        assert!(reply.starts_with("I ended free "), "{order:?}: {reply}");
        assert!(client.acquire("A next 600 5") > new);
    }
}

/// The kill races with the new node's first writes to its journal, so the test has many rounds.
#[test]
fn first_grants_survive_immediate_kill() {
    for _ in 0..20 {
        let mut cluster = Cluster::stopped(2, &[]);
        cluster.start_node(0);
        cluster.start_node(1);
        let mut client = RawClient::connect(cluster.address(0));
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
        let mut client = RawClient::connect(cluster.address(active(&cluster, &[0, 1])));
        assert_held(&mut client, "held", held);
        assert!(client.request("I released").starts_with("I released free "));
        assert!(client.acquire("A next 600 5") > held);
    }
}

/// Blocks the rename of the node's second snapshot. Returns `None` if strace is unavailable.
fn delay_rename(cluster: &Cluster, index: usize) -> Option<Child> {
    let path = cluster.data_dir(index).join(SECOND_SNAPSHOT);
    // The delay is in microseconds.
    let delay = "--inject=/^rename:delay_enter=60000000";
    attach_strace(cluster, index, &[delay, "-P", path.to_str()?])
}

/// Attaches strace to a node. Returns `None` if that is not possible.
pub(crate) fn attach_strace(cluster: &Cluster, index: usize, arguments: &[&str]) -> Option<Child> {
    let mut strace = Command::new("strace")
        .args(["-f", "-o", "/dev/null"])
        .args(arguments)
        .args([
            "-p",
            &cluster.node(index).pid().as_raw_nonzero().to_string(),
        ])
        .stderr(Stdio::piped())
        .spawn()
        .ok()?;

    let mut stderr = BufReader::new(strace.stderr.take().expect("piped stderr"));
    let mut line = String::new();
    stderr.read_line(&mut line).expect("read stderr");
    if !line.contains("attached") {
        strace
            .kill()
            .and_then(|()| strace.wait())
            .expect("stop strace");
        return None;
    }

    // Drain the pipe so that strace does not block.
    std::thread::spawn(move || stderr.read_to_string(&mut String::new()));
    Some(strace)
}

#[test]
fn grants_survive_kill_before_snapshot_rename() {
    // A split brain makes the logs diverge, so that node 1 has to install a snapshot.
    let mut cluster = Cluster::stopped(2, &["--discovery-timeout", "0.5"]);
    cluster.start_node(1);
    active(&cluster, &[1]);
    cluster.node(1).pause();
    cluster.start_node(0);
    active(&cluster, &[0]);

    let released = RawClient::connect(cluster.address(0)).acquire("A released 600 5");
    let Some(mut strace) = delay_rename(&cluster, 1) else {
        return skip("delayed snapshot rename: needs strace");
    };

    // Node 1 installs the snapshot and replicates one more grant.
    cluster.node(1).resume();
    cluster.until_synced(0);
    let mut client = RawClient::connect(cluster.address(0));
    let replicated = client.acquire("A replicated 600 5");
    until(&mut RawClient::connect(cluster.address(1)), "S", |status| {
        field(status, "held") == "2"
    });

    // Node 1 takes over while the rename of its snapshot is still blocked.
    cluster.kill(0);
    cluster.until(1, |status| field(status, "role") == "active");
    let mut client = RawClient::connect(cluster.address(1));
    let held = client.acquire("A held 600 5");
    assert_eq!(
        client.request(&format!("R released {released}")),
        "R released ok"
    );

    // The process cannot exit until strace detaches.
    cluster.node(1).signal(Signal::KILL);
    strace
        .kill()
        .and_then(|()| strace.wait())
        .expect("stop strace");
    cluster.kill(1);
    assert!(cluster.data_dir(1).join(SECOND_SNAPSHOT).exists());

    // The grants from before and after the failover are recovered, in either start order.
    for order in [[0, 1], [1, 0]] {
        for index in order {
            cluster.start_node(index);
        }
        let mut client = RawClient::connect(cluster.address(active(&cluster, &[0, 1])));
        assert_held(&mut client, "replicated", replicated);
        assert_held(&mut client, "held", held);
        assert!(client.request("I released").starts_with("I released free "));

        for index in order {
            cluster.kill(index);
        }
    }
}

#[test]
fn tokens_increase_despite_late_journal() {
    let mut cluster = Cluster::start_with(2, &["--discovery-timeout", "0.5"]);
    let mut client = RawClient::connect(cluster.address(0));
    client.acquire("A old 600 5");
    until(&mut RawClient::connect(cluster.address(1)), "S", |status| {
        field(status, "held") == "1"
    });

    // Only the journal of node 0 has this grant.
    cluster.kill(1);
    let newest = client.acquire("A newest 600 5");
    cluster.kill(0);

    // Node 1 restarts alone, and must still issue higher tokens.
    cluster.start_node(1);
    cluster.until(1, |status| field(status, "role") == "active");
    let mut client = RawClient::connect(cluster.address(1));
    let first = client.acquire("A first 600 5");
    assert!(first > newest, "{first} after {newest}");

    // So must node 0, once it has rejoined and taken over.
    cluster.start_node(0);
    cluster.until_synced(0);
    let mut client = RawClient::connect(cluster.address(0));
    assert_held(&mut client, "first", first);
    let last = client.acquire("A last 600 5");
    assert!(last > first, "{last} after {first}");
}

/// This loss of a lock is documented: node 0 starts after node 1 has stopped waiting for it
/// (Durability 7).
#[test]
fn late_journal_is_replaced_with_warning() {
    let mut cluster = Cluster::start_with(2, &["--discovery-timeout", "0.5"]);
    cluster.kill(1);
    RawClient::connect(cluster.address(0)).acquire("A k 600 5");
    cluster.kill(0);

    // Node 1 becomes active without the lock, before node 0 returns with it.
    cluster.start_node(1);
    active(&cluster, &[1]);

    // Node 0 discards its lock, and stays without it when it becomes active again.
    cluster.start_node(0);
    cluster.until_logged(
        0,
        "WARN replacing recovered locks with the active node's state held=1",
    );

    cluster.until_synced(0);
    let reply = RawClient::connect(cluster.address(0)).request("I k");
    assert!(reply.starts_with("I k free "), "{reply}");
}
