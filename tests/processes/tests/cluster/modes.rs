//! Shared locks, permits, minimum hold times and elections when the active node changes.

use fairlock::__internal::Block;
use fairlock::{Client, Error, Leader, Lock};
use fairlock_test_support::{Cluster, TIMEOUT};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;
type Fault = fn(&mut Cluster);

const NODES: usize = 3;

/// Outlasts the test, so that no lock expires.
const LEASE: Duration = Duration::from_secs(600);

#[test]
fn all_kinds_of_lock_survive_in_priority_mode() -> TestResult {
    // Both standbys acknowledge each grant, or else the crash could lose the latest ones.
    survive_faults(&["--sync-standbys", "2"])
}

#[test]
fn all_kinds_of_lock_survive_in_raft_mode() -> TestResult {
    survive_faults(&["--cluster-mode", "raft"])
}

/// Acquires a lock of each kind, and checks them all after a failover, a handoff and a restart.
fn survive_faults(arguments: &[&str]) -> TestResult {
    let mut cluster = Cluster::start_with(NODES, arguments);
    let builder = Client::builder().servers(cluster.servers());
    let client = builder.retry_for(TIMEOUT).build()?;

    // Two readers hold `doc`, and two holders have five permits of `gpu` between them: two under a
    // limit of two, and three under a limit of five.
    let reader = || client.try_acquire("doc").shared().lease(LEASE).block();
    let holders = [
        reader()?,
        reader()?,
        try_permits(&client, 2, 2)?,
        try_permits(&client, 3, 5)?,
    ];
    let holders = holders.map(|lock| lock.expect("granted"));

    // `job` is released, but stays locked for its minimum hold time.
    let job = client.acquire("job").min_hold(LEASE).block()?;
    job.release().block()?;

    // `scheduler` has a leader and an observer.
    let election = client.election("scheduler");
    let mut lock = election.campaign("first").lease(LEASE).block()?;
    let leaders = observe(&client, "scheduler");
    assert_eq!(leaders.recv_timeout(TIMEOUT)?.value_bytes, b"first");

    let faults: [(&str, Fault); 3] = [
        ("failover", crash_first_node),
        ("handoff", return_first_node),
        ("restart", restart_all_nodes),
    ];
    for (name, inject) in faults {
        inject(&mut cluster);

        // Every holder still has its lock, and the keys still exclude others.
        for holder in &holders {
            holder.renew().block()?;
        }
        for key in ["doc", "job"] {
            assert!(client.try_acquire(key).block()?.is_none(), "{name}");
        }

        check_semaphore(&client, name)?;

        // The leader is unchanged, and the observer still sees its successor.
        let leader = election.leader().block()?.expect("a leader");
        assert_eq!(leader.token, lock.token(), "{name}");
        lock.resign().block()?;
        lock = election.campaign(name).lease(LEASE).block()?;
        let leader = leaders.recv_timeout(TIMEOUT)?;
        assert_eq!(leader.token, lock.token());
        assert_eq!(leader.value_bytes, name.as_bytes());
    }

    client.close().block()?;
    Ok(())
}

fn crash_first_node(cluster: &mut Cluster) {
    cluster.kill(0);
    cluster.until_synced(1);
}

/// Starts node 0 again, which preempts node 1.
fn return_first_node(cluster: &mut Cluster) {
    cluster.start_node(0);
    cluster.until_synced(0);
}

fn restart_all_nodes(cluster: &mut Cluster) {
    // Kill the standbys first, so that none takes over.
    for index in (0..NODES).rev() {
        cluster.kill(index);
    }

    for index in 0..NODES {
        cluster.start_node(index);
    }
    cluster.until_synced(0);
}

/// Tries to acquire `weight` permits of `gpu`.
fn try_permits(client: &Client, weight: u32, limit: u32) -> Result<Option<Lock>, Error> {
    let request = client.try_acquire("gpu").limit(limit).weight(weight);
    request.lease(LEASE).block()
}

/// Checks that `gpu` is still a semaphore with exactly five permits taken.
fn check_semaphore(client: &Client, fault: &str) -> TestResult {
    // A limit of six leaves room for one permit, but not for two.
    let two = try_permits(client, 2, 6)?;
    assert!(two.is_none(), "{fault}");
    let one = try_permits(client, 1, 6)?.expect("room for one permit");
    one.release().block()?;

    // A request for an exclusive lock conflicts with the permits.
    let error = client.try_acquire("gpu").block().expect_err("not a permit");
    assert!(error.to_string().contains("conflict"), "{fault}: {error}");
    Ok(())
}

/// Reports each leader, but no vacancy, until the client closes.
fn observe(client: &Client, key: &str) -> Receiver<Leader> {
    let client = fairlock::blocking::Client::from(client.clone());
    let leaders = client.election(key).observe().map_while(Result::ok);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for leader in leaders.flatten() {
            // A failed test has dropped the receiver.
            let _ = sender.send(leader);
        }
    });
    receiver
}
