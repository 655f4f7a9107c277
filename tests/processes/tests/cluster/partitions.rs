//! Network partitions and packet loss. Without root, `Network::create` records a skip, and each
//! test returns at once.

use crate::Mode;
use fairlock::blocking::Client;
use fairlock::{LockEnd, LostReason};
use fairlock_processes::history::{BEFORE_FAULT, Effect, FaultWindow, SECOND, check, now};
use fairlock_processes::load::{Load, LockQueue};
use fairlock_processes::network::Host::{Clients, Node};
use fairlock_processes::network::Network;
use fairlock_test_support::{Cluster, RawClient, TIMEOUT, field, until};
use std::io::Read;
use std::time::{Duration, Instant};

const NODES: usize = 3;

/// The size of the load. It only has to keep the cluster busy.
const CLIENTS: usize = 2;
const THREADS: usize = 4;

/// The number of grants that show that the clients are served in one stage of a test. The value is
/// arbitrary. A history must have at least the grants of all its stages.
const GRANTS_PER_STAGE: usize = 200;

/// The lease of a lock that is held across a fault. It outlasts every partition.
const LEASE: Duration = Duration::from_secs(30);
/// The number of requests that join the queue of such a lock at a time.
const WAITERS: usize = 10;

/// The nodes' default `failure_timeout`.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

/// A margin for TCP's retransmissions after a partition heals, in nanoseconds.
const RETRANSMIT_DELAY: u64 = 5 * SECOND;

in_both_modes!(
    isolated_active_is_replaced,
    partial_partition_causes_no_failover,
    recovers_from_asymmetric_partitions,
    clients_recover_from_partition,
    recovers_from_packet_loss,
);

/// Starts the nodes, each in its own namespace.
pub(super) fn start_cluster(mode: Mode, network: &Network) -> Cluster {
    // The addresses are not on loopback, so a node without authentication needs `--insecure`.
    let arguments = [mode.argument(), "--insecure"];
    let mut cluster = Cluster::at(network.addresses(), &arguments, network.prefix());
    for index in 0..NODES {
        cluster.start_node(index);
    }
    cluster.until_synced(0);
    cluster
}

/// Cuts node 0 off from its peers, but not from the clients.
fn separate_first_node(network: &Network) {
    network.partition(Node(0), Node(1));
    network.partition(Node(0), Node(2));
}

fn isolated_active_is_replaced(mode: Mode) {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS).with_python(&servers);
    let queue = mode.hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 0 loses its peers and its clients, and node 1 takes over.
    let from = now();
    separate_first_node(&network);
    network.partition(Node(0), Clients);
    cluster.until(1, |status| field(status, "role") == "active");
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // After the repair, node 0 is the only active node again.
    network.heal();
    cluster.until_synced(0);
    let windows = FaultWindow::partition(from, now() + RETRANSMIT_DELAY);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, mode.excuses(&windows)).assert_valid(3 * GRANTS_PER_STAGE);
}

#[test]
fn split_brain_merges_locks() {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(Mode::Priority, &network);
    let servers = cluster.servers();
    let load = Load::start(&servers, CLIENTS, THREADS);
    let before = LockQueue::hold(&servers, "before", LEASE);
    before.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 0 loses its peers but not its clients, so two nodes are active.
    let from = now();
    separate_first_node(&network);
    cluster.until(1, |status| field(status, "role") == "active");
    assert_eq!(field(&cluster.status(0), "role"), "active");

    // Each side grants a lock that the other does not know.
    let on_first = LockQueue::hold(&servers[..1], "here", LEASE);
    let on_second = LockQueue::hold(&servers[1..2], "there", LEASE);
    on_first.enqueue(WAITERS);
    on_second.enqueue(WAITERS);
    before.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // After the repair, node 0 is the only active node again.
    network.heal();
    cluster.until_synced(0);
    let windows = FaultWindow::partition(from, now() + RETRANSMIT_DELAY);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let mut history = on_first.finish();
    history.extend(on_second.finish());
    history.extend(before.finish());
    // These locks have no rivals, and their clients never had to leave a node. The grants are
    // those of the three holders and their four groups of waiters.
    let split = FaultWindow::new(Effect::SplitBrain, from - BEFORE_FAULT, now());
    check(&history, &[split]).assert_valid(3 + 4 * WAITERS);

    // The load's clients may have used both sides, so more anomalies are allowed for them.
    history.extend(load.finish());
    check(&history, &windows).assert_valid(3 * GRANTS_PER_STAGE);
}

#[test]
fn healed_partition_leaves_one_leader() -> Result<(), fairlock::Error> {
    /// The lease of a campaign that sets none.
    const DEFAULT_LEASE: Duration = Duration::from_secs(30);

    let Some(network) = Network::create(NODES) else {
        return Ok(());
    };
    let cluster = start_cluster(Mode::Priority, &network);
    separate_first_node(&network);
    cluster.until(1, |status| field(status, "role") == "active");

    // Each side elects a leader of its own.
    let servers = cluster.servers();
    let election = Client::new(&servers[..1])?.election("scheduler");
    let loser = election.campaign("candidate")?;
    let rival_election = Client::new(&servers[1..2])?.election("scheduler");
    let winner = rival_election.campaign("candidate")?;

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

    // Its resignation reports that the lock was lost.
    assert!(!loser.resign()?);

    // The resignation has freed the key, so the successor does not wait for the lease to end.
    let started = Instant::now();
    let _successor = election.campaign("successor")?;
    assert!(started.elapsed() < DEFAULT_LEASE / 2);
    Ok(())
}

#[test]
fn raft_minority_grants_nothing() {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(Mode::Raft, &network);
    let servers = cluster.servers();
    let load = Mode::Raft.load(&servers, CLIENTS, THREADS);
    let before = Mode::Raft.hold(&servers, "before", LEASE);
    before.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Both sides receive a request for the same key, and only the majority grants it.
    let mut minority = RawClient::connect(cluster.address(0));
    separate_first_node(&network);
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

    before.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // The majority's grant survives the repair.
    network.heal();
    cluster.until_synced(0);
    let release = format!("R contested {held}");
    let reply = RawClient::connect(cluster.address(0)).request(&release);
    assert_eq!(reply, "R contested ok");
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let mut history = before.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(3 * GRANTS_PER_STAGE);
}

/// The leader can still dial its followers, so it would keep its quorum while it serves nobody.
#[test]
fn raft_leader_with_closed_port_hands_off() {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(Mode::Raft, &network);
    let servers = cluster.servers();
    let load = Mode::Raft.load(&servers, CLIENTS, THREADS);
    let queue = Mode::Raft.hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // The next node takes over, and serves the connected clients.
    network.close_port(0, [Node(1), Node(2), Clients]);
    cluster.until(1, |status| field(status, "role") == "active");
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 1 cannot reach the closed node, which must not conclude that the handoff failed.
    cluster.until_logged(0, "role changed from=active");
    let log = cluster.log(0);
    assert!(!log.contains("handoff failed"), "{log}");

    // After the repair, the first node leads again.
    network.heal();
    cluster.until_synced(0);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, &[]).assert_valid(3 * GRANTS_PER_STAGE);
}

/// The standbys still receive heartbeats, so only an operator can end this outage.
#[test]
fn stopping_a_priority_node_with_closed_port_restores_service() {
    let Some(network) = Network::create(NODES) else {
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

    // Once the closed node has stopped, the standby serves, and has the lock. That is the only
    // grant in the history.
    cluster.stop(0);
    cluster.until(1, |status| field(status, "role") == "active");
    check(&queue.finish(), &[]).assert_valid(1);
}

fn partial_partition_causes_no_failover(mode: Mode) {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    let term = field(&cluster.status(0), "term").to_owned();

    // Node 1 stops receiving heartbeats from node 0, but node 2 still does.
    for symmetric in [false, true] {
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
        if symmetric {
            network.partition(Node(0), Node(1));
        } else {
            network.block(Node(0), Node(1));
        }

        // A failover would normally take one to two failure timeouts.
        let started = Instant::now();
        while started.elapsed() < 3 * FAILURE_TIMEOUT {
            assert_ne!(field(&cluster.status(1), "role"), "active");
            std::thread::sleep(POLL_INTERVAL);
        }

        network.heal();
        cluster.until_synced(0);
    }

    load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    assert_eq!(field(&cluster.status(0), "term"), term);
    check(&load.finish(), &[]).assert_valid(3 * GRANTS_PER_STAGE);
}

fn recovers_from_asymmetric_partitions(mode: Mode) {
    /// Fewer than in other stages, to keep the partition short.
    const GRANTS_DURING_FAULT: usize = 50;

    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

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

        // The clients are served even after the nodes have detected the fault.
        std::thread::sleep(2 * FAILURE_TIMEOUT);
        load.recorder().wait_for_grants(GRANTS_DURING_FAULT);

        network.heal();
        cluster.until_synced(0);
        windows.extend(FaultWindow::partition(from, now() + RETRANSMIT_DELAY));
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    }

    check(&load.finish(), mode.excuses(&windows)).assert_valid(3 * GRANTS_PER_STAGE);
}

fn clients_recover_from_partition(mode: Mode) {
    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let term = field(&cluster.status(0), "term").to_owned();

    // Only the clients lose the active node, so there must be no failover, although the partition
    // outlasts the failure timeout. It ends within their `retry_for`, so no call may fail.
    network.partition(Node(0), Clients);
    std::thread::sleep(FAILURE_TIMEOUT * 3 / 2);
    network.heal();
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    cluster.until_synced(0);

    assert_eq!(field(&cluster.status(0), "term"), term);
    check(&load.finish(), &[]).assert_valid(2 * GRANTS_PER_STAGE);
}

fn recovers_from_packet_loss(mode: Mode) {
    /// The share of its incoming packets that every node loses.
    const LOSS_PERCENT: u32 = 10;
    /// Long enough for the loss to affect failure detection.
    const LOSS_DURATION: Duration = FAILURE_TIMEOUT.saturating_mul(4);

    let Some(network) = Network::create(NODES) else {
        return;
    };
    let cluster = start_cluster(mode, &network);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let from = now();
    for index in 0..NODES {
        network.drop_packets(index, LOSS_PERCENT);
    }
    std::thread::sleep(LOSS_DURATION);

    // Lost heartbeats may have caused a failover, so the loss counts as a partition.
    network.heal();
    cluster.until_synced(0);
    let windows = FaultWindow::partition(from, now() + RETRANSMIT_DELAY);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    check(&load.finish(), mode.excuses(&windows)).assert_valid(2 * GRANTS_PER_STAGE);
}
