//! Clients whose addresses lead to more than one cluster, or to one whose ID changes.

use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind};
use fairlock_test_support::{Cluster, Node, field};

/// Each server could grant the same key, so a client that lists several must use none of them.
#[test]
fn independent_servers_grant_nothing() {
    let nodes = [(); 3].map(|()| Node::ephemeral(&[]));
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.address().to_string()));
    let clients = [(); 2].map(|()| Client::new(addresses.clone()).expect("addresses"));

    let (sender, results) = std::sync::mpsc::channel();
    let mut calls = Vec::new();
    for client in &clients {
        for key in 0..20 {
            let sender = sender.clone();
            let report = move |result| drop(sender.send(result));
            calls.push(client.acquire(format!("job{key}")).submit(report));
        }
    }

    // Every call fails with an error that names the servers and the cause.
    for result in results.iter().take(calls.len()) {
        let error = result.expect_err("no cluster to use");
        assert_eq!(*error.kind(), ErrorKind::ConnectionFailed);
        let message = error.to_string();
        assert!(addresses.iter().all(|a| message.contains(a)), "{message}");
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
    (0..3).for_each(|index| cluster.kill(index));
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
