//! Crashes and pauses: how nodes detect them, when the cluster fails over and when it does not, and
//! how a standby catches up afterwards.

use crate::Mode;
use fairlock::__internal::Block;
use fairlock_processes::history::{FaultWindow, check, now};
use fairlock_test_support::{Cluster, RawClient, field, token};
use std::time::{Duration, Instant};

/// The size of the load. It only has to keep the cluster busy.
const CLIENTS: usize = 3;
const THREADS: usize = 4;

/// The number of grants that show that the clients are served in one stage of a test. The value is
/// arbitrary. A history must have at least the grants of all its stages.
const GRANTS_PER_STAGE: usize = 300;

/// The lease of a lock that is held across the faults. It outlasts a failover.
const LEASE: Duration = Duration::from_secs(20);
/// The number of requests that wait for that lock.
const WAITERS: usize = 20;

in_both_modes!(
    clients_survive_active_crash,
    standby_crashes_do_not_affect_clients,
    paused_active_is_replaced,
    short_pause_causes_no_failover,
    recovers_from_full_outage,
    paused_standby_catches_up_after_heavy_traffic,
    flapping_standby_catches_up,
);

fn clients_survive_active_crash(mode: Mode) {
    let mut cluster = mode.start(mode.size_to_survive(2), &[]);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS).with_python(&servers);
    let queue = mode.hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // The active node crashes twice. Each time, the next one in priority takes over.
    let mut crashes = Vec::new();
    for index in [0, 1] {
        crashes.push(FaultWindow::crash(index, now()));
        cluster.kill(index);
        cluster.until(index + 1, |status| field(status, "role") == "active");
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    }

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, mode.excuses(&crashes)).assert_valid(3 * GRANTS_PER_STAGE);
}

fn standby_crashes_do_not_affect_clients(mode: Mode) {
    let mut cluster = mode.start(mode.size_to_survive(2), &[]);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Two standbys crash, and return in the opposite order.
    for index in [1, 2] {
        cluster.kill(index);
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    }
    for index in [2, 1] {
        cluster.start_node(index);
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    }

    // No fault window excuses any anomaly. There was a first stage, and one after each crash and
    // each restart.
    cluster.until_synced(0);
    let history = load.finish();
    check(&history, &[]).assert_valid(5 * GRANTS_PER_STAGE);
}

fn paused_active_is_replaced(mode: Mode) {
    let cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS).with_python(&servers);
    let queue = mode.hold(&servers, "queue", LEASE);
    queue.enqueue(WAITERS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 1 takes over from the paused node.
    let paused_at = now();
    cluster.node(0).pause();
    cluster.until(1, |status| field(status, "role") == "active");
    let promoted_at = now();
    let took = Duration::from_nanos(promoted_at - paused_at);
    println!("failover took {} ms", took.as_millis());
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 0 resumes, and finds that it has been replaced.
    cluster.node(0).resume();
    if mode == Mode::Priority {
        cluster.until_logged(0, "process was paused");
        cluster.until_logged(0, "WARN replaced during a pause, stepping down");
    }
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    // Node 0 preempts its replacement.
    cluster.until_synced(0);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let mut history = queue.finish();
    history.extend(load.finish());
    check(&history, mode.excuses(&[FaultWindow::crash(0, paused_at)]))
        .assert_valid(4 * GRANTS_PER_STAGE);
}

fn short_pause_causes_no_failover(mode: Mode) {
    const PAUSES: usize = 3;
    /// Less than a third of the failure timeout.
    const PAUSE: Duration = Duration::from_millis(900);

    // With the default timeout, a loaded machine could stretch the pause beyond it.
    let cluster = mode.start(3, &["--failure-timeout", "3"]);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, THREADS);
    load.recorder().wait_for_grants(GRANTS_PER_STAGE);

    let term = field(&cluster.status(0), "term").to_owned();
    for _ in 0..PAUSES {
        let started = Instant::now();
        cluster.node(0).pause();
        std::thread::sleep(PAUSE);
        cluster.node(0).resume();
        println!("paused for {:?}", started.elapsed());
        load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    }

    assert_eq!(field(&cluster.status(1), "role"), "standby");
    assert_eq!(field(&cluster.status(0), "term"), term);
    let history = load.finish();
    check(&history, &[]).assert_valid((1 + PAUSES) * GRANTS_PER_STAGE);
}

/// An idle event loop may sleep for longer than the failure timeout, which is not a pause.
#[test]
fn idle_single_node_reports_no_pause() {
    const IDLE_PERIODS: usize = 3;
    /// Exceeds the failure timeout.
    const IDLE_TIME: Duration = Duration::from_millis(300);

    let cluster = Cluster::start_with(1, &["--failure-timeout", "0.2"]);
    let mut client = RawClient::connect(cluster.address(0));

    // Each request wakes the event loop.
    for _ in 0..IDLE_PERIODS {
        assert!(client.request("S").starts_with("S "));
        std::thread::sleep(IDLE_TIME);
    }

    let log = cluster.log(0);
    assert!(!log.contains("process was paused"), "{log}");
}

fn recovers_from_full_outage(mode: Mode) {
    /// Outlasts the restart of all nodes and their election, even on a loaded machine.
    const MAX_OUTAGE: Duration = Duration::from_secs(60);

    let mut cluster = mode.start(3, &[]);
    let servers = cluster.servers();

    // The lease of this grant is short, so that the key is free again after the outage.
    let before = RawClient::connect(cluster.address(0)).acquire("A k 0.05 5");

    let client = fairlock::Client::builder()
        .servers(servers)
        .retry_for(MAX_OUTAGE)
        .build()
        .expect("valid addresses");
    client.status().block().expect("server is reachable");

    // The acquire starts while no node is running.
    for index in 0..3 {
        cluster.kill(index);
    }
    let (send, receive) = std::sync::mpsc::channel();
    client.acquire("k").submit(move |result| {
        let _ = send.send(result);
    });

    // Start the nodes out of priority order.
    for index in [2, 0, 1] {
        cluster.start_node(index);
    }
    let lock = receive.recv_timeout(MAX_OUTAGE).expect("acquire completes");
    let lock = lock.expect("acquire succeeds");

    // Tokens still increase, and the lock survives until the cluster has settled.
    assert!(lock.token().get() > before);
    cluster.until_synced(0);
    let was_held = lock.release().block().expect("release succeeds");
    assert!(was_held);
}

/// Acquires and releases a batch of keys, with pipelined requests.
fn acquire_and_release_batch(client: &mut RawClient) {
    const KEYS: usize = 1000;

    let acquires: String = (0..KEYS)
        .map(|number| format!("A busy-{number} 60 5\n"))
        .collect();
    client.send(acquires.as_bytes());

    let mut releases = String::new();
    for number in 0..KEYS {
        let held = token(&client.read_line());
        releases.push_str(&format!("R busy-{number} {held}\n"));
    }

    client.send(releases.as_bytes());
    for _ in 0..KEYS {
        assert!(client.read_line().ends_with(" ok"));
    }
}

/// The memory check only detects gross growth. The traffic lasts for a fixed time, in which a slow
/// build may write too little to reach the limit even with an unbounded backlog.
fn paused_standby_catches_up_after_heavy_traffic(mode: Mode) {
    const TRAFFIC_DURATION: Duration = Duration::from_secs(4);
    /// Six times the replication backlog of 16 MiB, which leaves room for buffers and the journal.
    const MAX_GROWTH_MIB: u64 = 96;

    let cluster = mode.start(3, &[]);
    let mut client = cluster.node(0).connect();
    cluster.node(2).pause();

    // Generate traffic that node 2 cannot receive, and keep one lock from each batch.
    let before = cluster.node(0).rss();
    let mut peak = 0;
    let mut batches: usize = 0;
    let started = Instant::now();
    while started.elapsed() < TRAFFIC_DURATION {
        acquire_and_release_batch(&mut client);
        client.acquire(&format!("A kept-{batches} 600 5"));
        batches += 1;
        peak = peak.max(cluster.node(0).rss());
    }

    let grown_mib = peak.saturating_sub(before) >> 20;
    println!("the active node grew by {grown_mib} MiB over {batches} batches");
    assert!(
        grown_mib < MAX_GROWTH_MIB,
        "the active node grew by {grown_mib} MiB"
    );

    cluster.node(2).resume();
    cluster.until_synced(0);
    // The standby must have every lock that was granted during its pause.
    let held = field(&cluster.status(0), "held").to_owned();
    assert_eq!(held, batches.to_string());
    cluster.until(2, |status| field(status, "held") == held);
}

fn flapping_standby_catches_up(mode: Mode) {
    /// More threads than usual, so that the standby falls further behind in each pause.
    const BUSY_THREADS: usize = 6;
    const PAUSES: usize = 10;
    /// A quarter of the default failure timeout, so that no single pause counts as a failure.
    const PAUSE: Duration = Duration::from_millis(250);
    /// The standby runs for only a fraction of the time.
    const UPTIME: Duration = Duration::from_millis(50);
    /// Far more locks than the load holds at once, which is about one for each thread.
    const FINAL_LOCKS: usize = 3 * CLIENTS * BUSY_THREADS;

    let cluster = mode.start(3, &[]);
    let servers = cluster.servers();
    let load = mode.load(&servers, CLIENTS, BUSY_THREADS);

    for _ in 0..PAUSES {
        cluster.node(1).pause();
        std::thread::sleep(PAUSE);
        cluster.node(1).resume();
        std::thread::sleep(UPTIME);
    }

    load.recorder().wait_for_grants(GRANTS_PER_STAGE);
    cluster.until_synced(0);
    let history = load.finish();
    check(&history, &[]).assert_valid(GRANTS_PER_STAGE);

    // Records arrive in order, so a standby that has these last grants has caught up.
    let mut client = cluster.node(0).connect();
    for number in 0..FINAL_LOCKS {
        client.acquire(&format!("A final-{number} 600 5"));
    }
    cluster.until(1, |status| {
        let held: usize = field(status, "held").parse().expect("a number");
        held >= FINAL_LOCKS
    });
}
