//! Clients that are configured with a single address or host name for the whole cluster.

use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_test_support::{
    Cluster, TIMEOUT, TempDir, binary, clean_command, field, free_address, outcome, skip,
};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long a waiting client would take to detect the failure from silence alone (Clients 4).
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The client learns the standbys' addresses from the active node.
#[test]
fn waiter_fails_over_to_discovered_node() {
    let cluster = Cluster::start(3);
    let other = Client::new(cluster.servers()).expect("addresses");
    let held = other.acquire("k").block().expect("free");

    // The waiter knows only the address of node 0.
    let client = Client::new(cluster.address(0).to_string()).expect("an address");
    let (sender, granted) = mpsc::channel();
    let _waiting = client.acquire("k").submit(move |result| {
        let _ = sender.send(result);
    });
    cluster.until(0, |status| field(status, "waiting") == "1");
    cluster.until(1, |status| field(status, "waiting") == "1");

    // The holder releases the lock on the next active node, which the waiter must have found.
    cluster.node(0).pause();
    let paused_at = Instant::now();
    let was_held = held.release().block().expect("release after failover");
    assert!(was_held);
    let result = granted.recv_timeout(TIMEOUT).expect("acquire completes");
    let lock = result.expect("grant after failover");

    let took = paused_at.elapsed();
    println!("granted by another node after {took:?}");
    assert!(took < SILENCE_TIMEOUT, "{took:?}");
    drop(lock);
}

/// The name resolves to all three nodes. The first is paused, but its kernel accepts connections.
#[test]
fn new_client_skips_paused_address() {
    let dir = TempDir::new("names");
    let names = "127.0.0.1 cluster\n127.0.0.2 cluster\n127.0.0.3 cluster\n";
    let hosts = dir.write("hosts", names);

    // Runs a program in its own mount namespace, in which that file replaces `/etc/hosts`.
    let with_hosts_file = |program: &str| {
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        clean_command("unshare", ["--mount", "sh", "-c", script, &hosts, program])
    };

    let probe = with_hosts_file("true").status();
    if !probe.is_ok_and(|status| status.success()) {
        return skip("multi-address host name: replacing /etc/hosts needs root");
    }

    // A host name has no ports, so the nodes share one, each on its own loopback address.
    let port = free_address().port();
    let addresses = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], port)));
    let no_wrapper = |_: usize| Vec::new();
    let mut cluster = Cluster::at(addresses.to_vec(), &[], no_wrapper);
    for index in 0..addresses.len() {
        cluster.start_node(index);
    }
    cluster.until_synced(0);

    cluster.node(0).pause();
    let server = format!("cluster:{port}");
    let mut command = with_hosts_file(binary().to_str().expect("UTF-8 path"));
    command.args(["acquire", "--servers", &server, "k"]);
    let output = outcome(command);
    assert_eq!(output.code, 0, "{output:?}");
}
