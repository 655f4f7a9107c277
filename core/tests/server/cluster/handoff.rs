//! Redirects, and locks that move to another node.
//!
//! The lines are those of `docs/protocol.md`. The main requests are `A key lease wait` (acquire),
//! `R` (release), `K` (renew) and `I` (inspect). `M` is a redirect, and `N` announces a new active
//! node.

use super::connect_with_id;
use crate::nodes::Cluster;
use fairlock::__internal::Block;
use fairlock::server::ClusterMode::Priority;
use fairlock::{Client, FollowRedirects, Role, Server};
use fairlock_test_support::{RawClient, TIMEOUT, eventually, token};
use std::sync::mpsc;
use std::time::{Duration, Instant};

#[test]
fn standbys_redirect_to_first_node() {
    let cluster = Cluster::running(Priority, 3);
    let first = cluster.addresses[0];

    for index in [1, 2] {
        let mut peer = RawClient::connect(cluster.addresses[index]);
        let hello = peer.request("H 1");
        let address = cluster.addresses[index];
        let list = cluster.list();
        let expected = format!("H 1 role=standby node={address} active={first} peers={list} ");
        assert!(hello.starts_with(&expected), "{hello}");

        // A standby redirects every request except the ping.
        for (line, expected) in [
            ("A k 30 5 #1", format!("M A k {first} #1")),
            ("A k 30 -", format!("M A k {first}")),
            ("R k 5 #2", format!("M R k {first} #2")),
            ("K k 5 30 #3", format!("M K k {first} #3")),
            ("C k #4", format!("M C k {first} #4")),
            ("I k #5", format!("M I k {first} #5")),
            ("W k 10 #6", format!("M W k {first} #6")),
            ("L - 10 #7", format!("M L - {first} #7")),
            ("P #8", "P #8".to_owned()),
        ] {
            assert_eq!(peer.request(line), expected);
        }
    }

    // The node to which they redirect grants the lock.
    token(&RawClient::connect(first).request("A k 30 5"));
}

#[test]
fn shutdown_hands_off_locks_and_queues() {
    let mut cluster = Cluster::running(Priority, 3);
    let first = cluster.addresses[0];
    let second = cluster.addresses[1];

    let mut holder = connect_with_id(first, 'a');
    let mut waiter = connect_with_id(first, 'b');
    let mut watcher = connect_with_id(second, 'c');
    let held = token(&holder.request("A k 30 5 #1"));
    waiter.send_line("A k 30 0 #1");
    waiter.expect_no_reply();

    // The waiter is redirected, and the clients of both nodes learn of the new active node.
    cluster.stop(0);
    assert_eq!(waiter.read_line(), format!("M A k {second} #1"));
    assert_eq!(waiter.read_line(), format!("N {second}"));
    waiter.expect_eof();
    assert_eq!(watcher.read_line(), format!("N {second}"));

    // Both clients follow. The holder's token is valid there, and its release passes the key on.
    let mut waiter = connect_with_id(second, 'b');
    waiter.send_line("A k 30 0 #1");
    let mut holder = connect_with_id(second, 'a');
    assert_eq!(holder.request(&format!("R k {held} #2")), "R k ok #2");
    let next = token(&waiter.read_line());
    assert!(next > held);
    let reply = holder.request("I k");
    assert!(reply.starts_with(&format!("I k held {next} ")), "{reply}");
}

#[test]
fn client_survives_handoff_and_failover() {
    let peers: Vec<String> = (0..3)
        .map(|_| Server::free_address().expect("a free address").to_string())
        .collect();
    let start = |node: &String| {
        let builder = Server::builder().cluster(&peers, node);
        Some(builder.start_blocking().expect("start the server"))
    };
    let mut nodes: Vec<Option<Server>> = peers.iter().map(start).collect();

    let cluster = Client::new(&peers).expect("a client");
    let wait_for_standbys = |count: usize| {
        let started = Instant::now();
        loop {
            let mut statuses = peers.iter().filter_map(|peer| {
                let one = Client::builder().servers(peer);
                let one = one.follow_redirects(FollowRedirects::Listed);
                let one = one.retry_for(Duration::ZERO).build();
                one.and_then(|one| one.status().block()).ok()
            });
            let is_ready = statuses
                .any(|status| status.role == Role::Active && status.standbys.len() == count);
            if is_ready {
                return;
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "expected {count} synced standbys"
            );
        }
    };
    wait_for_standbys(2);

    let lock = cluster.acquire("k").block().expect("acquire");
    let enqueue = |client: &Client| {
        let (sender, granted) = mpsc::channel();
        client
            .acquire("k")
            .submit(move |lock| drop(sender.send(lock)));
        granted
    };

    let second = Client::new(&peers).expect("a client");
    let third = Client::new(&peers).expect("a client");
    let waiters = || cluster.waiters("k", 1).block().expect("reply").count;
    let second_grant = enqueue(&second);
    eventually("the first waiter", || waiters() >= 1);
    let third_grant = enqueue(&third);
    eventually("the second waiter", || waiters() >= 2);

    // A handoff.
    nodes[0]
        .take()
        .expect("node is running")
        .stop_blocking()
        .expect("graceful shutdown");
    wait_for_standbys(1);
    assert!(lock.is_held());
    assert!(lock.release().block().expect("reply"), "lock was lost");
    let granted = second_grant
        .recv_timeout(TIMEOUT)
        .expect("grant before the timeout");
    let granted = granted.expect("first waiter's grant");
    assert!(granted.token() > lock.token());

    // A failover.
    nodes[1]
        .take()
        .expect("node is running")
        .kill()
        .expect("kill the server");
    assert!(granted.release().block().expect("reply"), "lock was lost");
    let last = third_grant
        .recv_timeout(TIMEOUT)
        .expect("grant before the timeout");
    let last = last.expect("second waiter's grant");
    assert!(last.token() > granted.token());
}

#[test]
fn returning_node_preempts_with_all_locks() {
    let mut cluster = Cluster::running(Priority, 2);
    let held = token(&connect_with_id(cluster.addresses[0], 'a').request("A k 30 5 #1"));

    // Node 1 takes over the lock.
    cluster.stop(0);
    cluster.wait_for(1, "role=active");
    let mut client = connect_with_id(cluster.addresses[1], 'a');
    let reply = client.request("I k");
    assert!(reply.starts_with(&format!("I k held {held} ")), "{reply}");

    // Node 0 has the higher priority, so it becomes active again when it returns.
    cluster.start_node(0, |_| {});
    assert_eq!(client.read_line(), format!("N {}", cluster.addresses[0]));
    cluster.until_synced(0);

    // It started without any state, yet has the lock and continues the tokens.
    let mut client = connect_with_id(cluster.addresses[0], 'a');
    assert_eq!(client.request(&format!("K k {held} 30 #2")), "K k ok #2");
    let next = token(&client.request("A other 30 5 #3"));
    assert!(next > held);
}
