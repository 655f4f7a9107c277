//! Graceful shutdown and preemption, which must cause no client errors or anomalies.

use fairlock_processes::cluster::{Cluster, field};
use fairlock_processes::history::check;
use fairlock_processes::load::{Load, LockQueue};
use std::time::Duration;

const LEASE: Duration = Duration::from_secs(20);

#[test]
fn shutdown_preserves_locks_and_queues() {
    let mut cluster = Cluster::start(3);
    let servers = cluster.servers();
    let load = Load::start(&servers, 3, 4).with_python(&servers);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(20);
    load.recorder().wait_for_grants(300);
    for index in [0, 1] {
        let took = cluster.stop(index);
        println!("node {index} stopped in {took:?}");
        queue.enqueue(10);
        load.recorder().wait_for_grants(300);
    }
    cluster.until(2, |status| field(status, "role") == "active");
    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(500);
}

#[test]
fn rolling_restart_does_not_affect_clients() {
    let mut cluster = Cluster::start_with(3, &["--preempt-delay", "0.5"]);
    let servers = cluster.servers();
    let load = Load::start(&servers, 3, 4).with_python(&servers);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(10);
    for index in [2, 1, 0] {
        load.recorder().wait_for_grants(150);
        cluster.stop(index);
        load.recorder().wait_for_grants(150);
        cluster.start_node(index);
        queue.enqueue(5);
        // Node 0 becomes active again, and the others rejoin as standbys.
        cluster.until_synced(0);
    }
    load.recorder().wait_for_grants(150);
    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(800);
}

#[test]
fn higher_priority_node_preempts() {
    let mut cluster = Cluster::start_with(3, &["--preempt-delay", "0.5"]);
    let servers = cluster.servers();
    cluster.stop(0);
    cluster.until_synced(1);
    let load = Load::start(&servers, 3, 4);
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    queue.enqueue(20);
    load.recorder().wait_for_grants(200);
    cluster.start_node(0);
    cluster.until_synced(0);
    load.recorder().wait_for_grants(200);
    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(400);
}

#[test]
fn preemption_can_be_disabled() {
    let mut cluster = Cluster::start_with(2, &["--preempt=false", "--preempt-delay", "0.2"]);
    cluster.stop(0);
    cluster.until_synced(1);
    cluster.start_node(0);
    cluster.until_synced(1);
    std::thread::sleep(Duration::from_secs(1));
    cluster.until_synced(1);
    cluster.stop(1);
    cluster.until(0, |status| field(status, "role") == "active");
}
