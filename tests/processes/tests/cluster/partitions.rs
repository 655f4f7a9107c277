//! Network partitions and packet loss. Without root, `Network::create` records a skip, and each
//! test returns at once.

use crate::Mode;
use fairlock::blocking::Client;
use fairlock::{LockEnd, LostReason};
use fairlock_processes::history::{Effect, FaultWindow, SECOND, check, now};
use fairlock_processes::load::{Load, LockQueue};
use fairlock_processes::network::Host::{Clients, Node};
use fairlock_processes::network::Network;
use fairlock_test_support::{Cluster, RawClient, TIMEOUT, field, until};
use std::io::Read;
use std::time::{Duration, Instant};

const LEASE: Duration = Duration::from_secs(30);

/// How long TCP may take to retransmit after a partition heals, in nanoseconds.
const RETRANSMIT_DELAY: u64 = 5_000_000_000;

in_both_modes!(
    isolated_active_is_replaced,
    partial_partition_causes_no_failover,
    recovers_from_asymmetric_partitions,
    clients_recover_from_partition,
    tolerates_packet_loss,
);

/// Starts three nodes, each in its own namespace.
fn start_cluster(mode: Mode, network: &Network) -> Cluster {
    // The addresses are not on loopback, so a node without authentication needs `--insecure`.
    let arguments = [mode.argument(), "--insecure"];
    let mut cluster = Cluster::at(network.addresses(), &arguments, network.prefix());
    for index in 0..3 {
        cluster.start_node(index);
    }
    cluster.until_synced(0);
    cluster
}

fn isolated_active_is_replaced(mode: Mode) {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, 2, 4).with_python(&servers);
    let queue = mode.hold(&servers, "queue", LEASE);
    queue.enqueue(10);
    load.recorder().wait_for_grants(200);

    // Node 0 loses its peers and its clients, and node 1 takes over.
    let from = now();
    for other in [Node(1), Node(2), Clients] {
        network.partition(Node(0), other);
    }
    cluster.until(1, |status| field(status, "role") == "active");
    load.recorder().wait_for_grants(200);

    // After the repair, node 0 is the only active node again.
    network.heal();
    cluster.until_synced(0);
    let windows = FaultWindow::partition(from, now() + RETRANSMIT_DELAY);
    load.recorder().wait_for_grants(200);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, mode.excuses(&windows)).assert_valid(500);
}

#[test]
fn split_brain_merges_locks() {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(Mode::Priority, &network);
    let servers = cluster.servers();
    let load = Load::start(&servers, 2, 4);
    let before = LockQueue::hold(&servers, "before", LEASE);
    before.enqueue(5);
    load.recorder().wait_for_grants(200);

    // Node 0 loses its peers but not its clients, so two nodes are active.
    let from = now();
    network.partition(Node(0), Node(1));
    network.partition(Node(0), Node(2));
    cluster.until(1, |status| field(status, "role") == "active");
    assert_eq!(field(&cluster.status(0), "role"), "active");

    // Each side grants a lock that the other does not know.
    let on_first = LockQueue::hold(&servers[..1], "here", LEASE);
    let on_second = LockQueue::hold(&servers[1..2], "there", LEASE);
    on_first.enqueue(5);
    on_second.enqueue(5);
    before.enqueue(5);
    load.recorder().wait_for_grants(200);

    // After the repair, node 0 is the only active node again.
    network.heal();
    cluster.until_synced(0);
    let windows = FaultWindow::partition(from, now() + RETRANSMIT_DELAY);
    load.recorder().wait_for_grants(200);

    let mut history = on_first.finish();
    history.extend(on_second.finish());
    history.extend(before.finish());
    // These locks have no rivals, and their clients never had to leave a node. The grants are
    // those of the three holders and their 20 waiters.
    let split = FaultWindow::new(Effect::SplitBrain, from - SECOND, now());
    check(&history, &[split]).assert_valid(23);

    // The load's clients may have used both sides, so more anomalies are allowed for them.
    history.extend(load.finish());
    check(&history, &windows).assert_valid(500);
}

#[test]
fn healed_partition_leaves_one_leader() -> Result<(), fairlock::Error> {
    let Some(network) = Network::create(3) else {
        return Ok(());
    };
    let cluster = start_cluster(Mode::Priority, &network);
    network.partition(Node(0), Node(1));
    network.partition(Node(0), Node(2));
    cluster.until(1, |status| field(status, "role") == "active");

    // Each side elects a leader of its own.
    let campaign = |node: usize| {
        let election = Client::new(&cluster.servers()[node..=node])?.election("scheduler");
        election.campaign("candidate").map(|lock| (election, lock))
    };
    let (election, loser) = campaign(0)?;
    let (_, winner) = campaign(1)?;

    // The merge keeps the higher token, which is that of the later term (Clustering 19).
    network.heal();
    let end = loser.wait_lost(TIMEOUT)?;
    assert_eq!(end, Some(LockEnd::Lost(LostReason::Taken)));
    let leader = election.leader()?.map(|leader| leader.token);
    assert_eq!(leader, Some(winner.token()));
    assert!(winner.resign()?);

    // The loser may still be working, so it keeps the key until it resigns.
    let reply = RawClient::connect(cluster.address(0)).request("A scheduler 1 -");
    assert!(reply.starts_with("T scheduler"), "{reply}");
    assert!(!loser.resign()?);
    let started = Instant::now();
    let _successor = election.campaign("successor")?;
    // The resignation has freed the key, and not the end of the default lease of 30 s.
    assert!(started.elapsed() < Duration::from_secs(15));
    Ok(())
}

#[test]
fn raft_minority_grants_nothing() {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(Mode::Raft, &network);
    let servers = cluster.servers();
    let load = Mode::Raft.load(&servers, 2, 4);
    let before = Mode::Raft.hold(&servers, "before", LEASE);
    before.enqueue(5);
    load.recorder().wait_for_grants(200);

    // Both sides receive a request for the same key, and only the majority grants it.
    let mut minority = RawClient::connect(cluster.address(0));
    network.partition(Node(0), Node(1));
    network.partition(Node(0), Node(2));
    minority.send_line("A contested 600 -");
    cluster.until(1, |status| field(status, "role") == "active");
    let held = RawClient::connect(cluster.address(1)).acquire("A contested 600 5");
    until(
        &mut RawClient::connect(cluster.address(0)),
        "I k",
        |reply| reply.contains("unavailable no quorum"),
    );

    // The former leader has refused the request, deferred it or closed the connection.
    minority.socket().set_nonblocking(true).expect("set mode");
    let mut reply = String::new();
    // The read ends with `WouldBlock` or a closed connection, and keeps what had arrived.
    let _ = minority.socket().read_to_string(&mut reply);
    assert!(!reply.lines().any(|line| line.starts_with("A ")), "{reply}");

    before.enqueue(5);
    load.recorder().wait_for_grants(200);

    // The majority's grant survives the repair.
    network.heal();
    cluster.until_synced(0);
    let release = format!("R contested {held}");
    let reply = RawClient::connect(cluster.address(0)).request(&release);
    assert_eq!(reply, "R contested ok");
    load.recorder().wait_for_grants(200);

    let mut history = before.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(500);
}

/// The leader can still dial its followers, so it would keep its quorum while it serves nobody.
#[test]
fn raft_leader_with_closed_port_hands_off() {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(Mode::Raft, &network);
    let servers = cluster.servers();
    let load = Mode::Raft.load(&servers, 2, 4);
    let queue = Mode::Raft.hold(&servers, "queue", LEASE);
    queue.enqueue(5);
    load.recorder().wait_for_grants(200);

    // The next node takes over, and serves the connected clients.
    network.close_port(0, [Node(1), Node(2), Clients]);
    cluster.until(1, |status| field(status, "role") == "active");
    load.recorder().wait_for_grants(200);

    // Node 1 cannot reach the closed node, which must not conclude that the handoff failed.
    cluster.until_logged(0, "role changed from=active");
    let log = cluster.log(0);
    assert!(!log.contains("handoff failed"), "{log}");

    // After the repair, the first node leads again.
    network.heal();
    cluster.until_synced(0);
    load.recorder().wait_for_grants(200);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(600);
}

/// The standbys still receive heartbeats, so only an operator can end this outage.
#[test]
fn stopping_a_priority_node_with_closed_port_restores_service() {
    let Some(network) = Network::create(3) else {
        return;
    };
    let mut cluster = start_cluster(Mode::Priority, &network);
    let servers = cluster.servers();
    let queue = LockQueue::hold(&servers, "queue", LEASE);
    cluster.until(1, |status| field(status, "held") == "1");

    // A standby reports its failing dials, but does not take over.
    network.close_port(0, [Node(1), Node(2), Clients]);
    let problem = cluster.until_logged(1, "problem between nodes");
    let closed = format!("cannot connect to {}", cluster.address(0));
    assert!(problem.contains(&closed), "{problem}");
    assert_eq!(field(&cluster.status(1), "role"), "standby");

    // Once the closed node has stopped, the standby serves, and has the lock.
    cluster.stop(0);
    cluster.until(1, |status| field(status, "role") == "active");
    check(&queue.finish(), &[]).assert_valid(1);
}

fn partial_partition_causes_no_failover(mode: Mode) {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, 2, 4);
    let term = field(&cluster.status(0), "term").to_owned();

    // Node 1 stops receiving heartbeats from node 0, but node 2 still does.
    for symmetric in [false, true] {
        load.recorder().wait_for_grants(100);
        if symmetric {
            network.partition(Node(0), Node(1));
        } else {
            network.block(Node(0), Node(1));
        }
        // Three times the default failure timeout.
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(3) {
            assert_ne!(field(&cluster.status(1), "role"), "active");
            std::thread::sleep(Duration::from_millis(20));
        }

        network.heal();
        cluster.until_synced(0);
    }

    load.recorder().wait_for_grants(100);
    assert_eq!(field(&cluster.status(0), "term"), term);
    check(&load.finish(), &[]).assert_valid(300);
}

fn recovers_from_asymmetric_partitions(mode: Mode) {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, 2, 4);
    load.recorder().wait_for_grants(100);

    // First node 0 receives nothing from its peers, and then they receive nothing from it.
    let mut windows = Vec::new();
    for inbound in [true, false] {
        let from = now();
        for other in [Node(1), Node(2)] {
            if inbound {
                network.block(other, Node(0));
            } else {
                network.block(Node(0), other);
            }
        }

        // Twice the default failure timeout.
        std::thread::sleep(Duration::from_secs(2));
        load.recorder().wait_for_grants(50);
        network.heal();
        cluster.until_synced(0);
        windows.extend(FaultWindow::partition(from, now() + RETRANSMIT_DELAY));
        load.recorder().wait_for_grants(50);
    }

    check(&load.finish(), mode.excuses(&windows)).assert_valid(300);
}

fn clients_recover_from_partition(mode: Mode) {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, 2, 4);
    load.recorder().wait_for_grants(100);

    let term = field(&cluster.status(0), "term").to_owned();
    // Only the clients lose the active node, so there must be no failover, although the partition
    // outlasts the default failure timeout of 1 s.
    network.partition(Node(0), Clients);
    std::thread::sleep(Duration::from_millis(1500));
    network.heal();
    load.recorder().wait_for_grants(200);
    cluster.until_synced(0);

    assert_eq!(field(&cluster.status(0), "term"), term);
    check(&load.finish(), &[]).assert_valid(300);
}

fn tolerates_packet_loss(mode: Mode) {
    let Some(network) = Network::create(3) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, 2, 4);
    load.recorder().wait_for_grants(50);

    let from = now();
    // Every node loses 10% of its incoming packets.
    for index in 0..3 {
        network.drop_packets(index, 10);
    }
    std::thread::sleep(Duration::from_secs(4));

    // Lost heartbeats may have caused a failover, so the loss counts as a partition.
    network.heal();
    cluster.until_synced(0);
    let windows = FaultWindow::partition(from, now() + RETRANSMIT_DELAY);
    load.recorder().wait_for_grants(50);

    check(&load.finish(), mode.excuses(&windows)).assert_valid(100);
}
