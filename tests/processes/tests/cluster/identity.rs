//! Clients whose addresses lead to more than one cluster, or to one whose ID changes.

use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind};
use fairlock_test_support::{Cluster, Node, TIMEOUT, field};

/// Each server could grant the same key, so a client that lists several must use none of them.
#[test]
fn independent_servers_grant_nothing() {
    const SERVERS: usize = 3;
    const CLIENTS: usize = 2;
    /// A client distributes its requests round-robin, so each has several for every server.
    const KEYS: usize = 20;

    let nodes: Vec<Node> = (0..SERVERS).map(|_| Node::ephemeral(&[])).collect();
    let addresses: Vec<String> = nodes
        .iter()
        .map(|node| node.address().to_string())
        .collect();
    let clients: Vec<Client> = (0..CLIENTS)
        .map(|_| Client::new(addresses.clone()).expect("addresses"))
        .collect();

    // The clients request the same keys.
    let (sender, results) = std::sync::mpsc::channel();
    for client in &clients {
        for key in 0..KEYS {
            let sender = sender.clone();
            client.acquire(format!("job{key}")).submit(move |result| {
                let _ = sender.send(result);
            });
        }
    }

    // Every call fails with an error that names the servers and the cause.
    for _ in 0..CLIENTS * KEYS {
        let result = results.recv_timeout(TIMEOUT).expect("acquire completes");
        let error = result.expect_err("no cluster to use");
        assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);

        let message = error.to_string();
        for address in &addresses {
            assert!(message.contains(address), "{message}");
        }
        assert!(message.contains("not one cluster"), "{message}");
    }
}

#[test]
fn survivor_without_its_disk_serves_old_and_new_clients() {
    let mut cluster = Cluster::start(3);
    let id = field(&cluster.status(2), "cluster").to_owned();
    let old = Client::new(cluster.servers()).expect("addresses");
    let lock = old.acquire("k").block().expect("free");
    lock.release().block().expect("release");

    // Node 2 restarts alone and empty, so it forms a cluster with a new ID.
    for index in 0..3 {
        cluster.kill(index);
    }
    std::fs::remove_dir_all(cluster.data_dir(2)).expect("remove data directory");
    cluster.start_node(2);
    let status = cluster.until(2, |status| field(status, "role") == "active");
    assert_ne!(field(&status, "cluster"), id);

    // The old client accepts the new ID, and its lock excludes a new client.
    let _held = old.acquire("l").block().expect("the survivor serves");
    let new = Client::new(cluster.servers()).expect("addresses");
    let second = new.try_acquire("l").block().expect("the survivor serves");
    assert!(second.is_none());
}
