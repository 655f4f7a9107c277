//! Shared locks, permits, minimum hold times and elections when the active node changes.

use fairlock::__internal::Block;
use fairlock::{Client, Leader};
use fairlock_test_support::{Cluster, TIMEOUT};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

type TestResult = Result<(), Box<dyn std::error::Error>>;
type Fault = fn(&mut Cluster);

const LEASE: Duration = Duration::from_secs(600);

#[test]
fn survive_in_priority_mode() -> TestResult {
    // With asynchronous replication, the crash could lose the latest grants.
    survive_faults(&["--sync-standbys", "2"])
}

#[test]
fn survive_in_raft_mode() -> TestResult {
    survive_faults(&["--cluster-mode", "raft"])
}

/// Acquires a lock of each kind, and checks them all after a failover, a handoff and a restart.
fn survive_faults(arguments: &[&str]) -> TestResult {
    let mut cluster = Cluster::start_with(3, arguments);
    let builder = Client::builder().servers(cluster.servers());
    let client = builder.retry_for(TIMEOUT).build()?;

    // Two readers hold `doc`, and two holders have five permits of `gpu` between them: two under a
    // limit of two, and three under a limit of five.
    let reader = || client.try_acquire("doc").shared().lease(LEASE).block();
    let permits = |weight, limit| {
        let request = client.try_acquire("gpu").limit(limit).weight(weight);
        request.lease(LEASE).block()
    };
    let holders = [reader()?, reader()?, permits(2, 2)?, permits(3, 5)?];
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
        ("failover", |cluster| {
            cluster.kill(0);
            cluster.until_synced(1);
        }),
        ("handoff", |cluster| {
            cluster.start_node(0);
            cluster.until_synced(0);
        }),
        ("restart", |cluster| {
            (0..3).rev().for_each(|index| cluster.kill(index));
            (0..3).for_each(|index| cluster.start_node(index));
            cluster.until_synced(0);
        }),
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

        // With five permits taken, a limit of six leaves room for only one.
        assert!(permits(2, 6)?.is_none(), "{name}");
        let permit = permits(1, 6)?.expect("a higher limit");
        permit.release().block()?;
        let error = client.try_acquire("gpu").block().expect_err("not a permit");
        assert!(error.to_string().contains("conflict"), "{name}: {error}");

        // The leader is unchanged, and the observer still sees its successor.
        let leader = election.leader().block()?.expect("a leader");
        assert_eq!(leader.token, lock.token(), "{name}");
        lock.resign().block()?;
        lock = election.campaign(name).lease(LEASE).block()?;
        let leader = leaders.recv_timeout(TIMEOUT)?;
        assert_eq!(leader.token, lock.token());
        assert_eq!(leader.value_bytes, name.as_bytes());
    }

    Ok(client.close().block()?)
}

/// Reports each leader, but no vacancy, until the client closes.
fn observe(client: &Client, key: &str) -> Receiver<Leader> {
    let client = fairlock::blocking::Client::from(client.clone());
    let leaders = client.election(key).observe().map_while(Result::ok);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || leaders.flatten().try_for_each(|leader| sender.send(leader)));
    receiver
}
