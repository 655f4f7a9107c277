//! Losing the leader or the majority.

use crate::nodes::Cluster;
use fairlock::server::ClusterMode::Raft;
use fairlock_test_support::{RawClient, token, until, until_waiting};

#[test]
fn failover_keeps_locks_and_queue() {
    let mut cluster = Cluster::running(Raft, 3);
    let mut holder = cluster.connect(0);
    assert!(holder.request("S").contains(" mode=raft voters=3 "));
    let held = holder.acquire("A k 60 0");
    assert_eq!(
        cluster.connect(2).request("I k"),
        format!("M I k {}", cluster.addresses[0])
    );

    // The waiters `a` and `b` queue in that order.
    let mut waiters = Vec::new();
    for id in ['a', 'b'] {
        let mut waiter = RawClient::with_id(cluster.addresses[0], id);
        waiter.send_line("A k 60 0 #1");
        waiters.push(waiter);
        until_waiting(&mut holder, "k", waiters.len());
    }

    // Node 1 takes over, with node 2 as its only standby.
    cluster.kill(0);
    let mut holder = cluster.until_active(1, 1);

    // The waiters retry in the opposite order, but keep their positions.
    let retry = |id| {
        let mut waiter = RawClient::with_id(cluster.addresses[1], id);
        waiter.send_line("A k 60 0 #1.1");
        assert_eq!(waiter.request("P"), "P");
        waiter
    };
    let _second = retry('b');
    let mut first = retry('a');

    assert_eq!(holder.request(&format!("R k {held}")), "R k ok");
    assert!(token(&first.read_line()) > held);
}

#[test]
fn graceful_stop_redirects_waiters() {
    let mut cluster = Cluster::running(Raft, 3);
    let mut client = cluster.connect(0);
    let held = client.acquire("A k 60 0");
    client.send_line("A k 60 0");
    until_waiting(&mut client, "k", 1);

    // Node 1 is next in the list of peers, so it takes over.
    cluster.stop(0);
    assert_eq!(
        client.read_line(),
        format!("M A k {}", cluster.addresses[1])
    );

    // Node 0 returns and leads the other two again, with the lock.
    cluster.start(0);
    let mut leader = cluster.until_active(0, 2);
    assert_eq!(leader.request(&format!("R k {held}")), "R k ok");
}

#[test]
fn minority_confirms_nothing() {
    let mut cluster = Cluster::running(Raft, 3);
    let mut client = cluster.connect(0);
    let held = client.acquire("A k 60 0");

    // Alone, the leader can commit neither request, so it closes the connection without a reply.
    cluster.kill(1);
    cluster.kill(2);
    client.send_line(&format!("K k {held} 1\nA other 60 0"));
    client.expect_eof();

    // It steps down, and has only the committed lock.
    until(&mut cluster.connect(0), "S", |status| {
        ["role=standby", "active=-", "held=1"]
            .iter()
            .all(|field| status.contains(field))
    });

    // One standby restores the majority, and the lock is still held.
    cluster.start(2);
    let mut leader = cluster.until_active(0, 1);
    assert_eq!(leader.request(&format!("R k {held}")), "R k ok");
}

#[test]
fn minority_answers_no_read() {
    let mut cluster = Cluster::running(Raft, 3);
    let mut client = cluster.connect(0);
    // This reply shows that all earlier records are committed. Otherwise the next read would have
    // to wait for them anyway.
    client.request("I k");

    // The leader cannot confirm that it still leads, so it closes the connection without a reply.
    cluster.kill(1);
    cluster.kill(2);
    client.send_line("I k");
    client.expect_eof();
}
