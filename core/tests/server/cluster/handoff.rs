//! Redirects, and locks that move to another node.
//!
//! The lines are those of `docs/protocol.md`. The main requests are `A key lease wait` (acquire),
//! `R` (release), `K` (renew) and `I` (inspect). `M` is a redirect, and `N` announces a new active
//! node.

use super::connect_with_id;
use crate::nodes::Cluster;
use fairlock::__internal::Block;
use fairlock::server::ClusterMode::Priority;
use fairlock::{Client, Error, FollowRedirects, Lock, Role, Server};
use fairlock_test_support::{RawClient, TIMEOUT, eventually, token};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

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

        // A standby redirects the requests about locks, and answers a ping itself.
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
    let mut client = RawClient::connect(first);
    client.acquire("A k 30 5");
}

#[test]
fn shutdown_hands_off_locks_and_redirects_waiters() {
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

/// Returns whether the node at `address` is active with `count` synced standbys.
fn is_active_with_standbys(address: &str, count: usize) -> bool {
    // Ask only this node, and fail at once if it is down.
    let client = Client::builder()
        .servers(address)
        .follow_redirects(FollowRedirects::Listed)
        .retry_for(Duration::ZERO)
        .build()
        .expect("a client");

    let status = client.status().block();
    status.is_ok_and(|status| status.role == Role::Active && status.standbys.len() == count)
}

fn wait_for_standbys(peers: &[String], count: usize) {
    eventually(&format!("{count} synced standbys"), || {
        peers
            .iter()
            .any(|peer| is_active_with_standbys(peer, count))
    });
}

/// Starts to acquire `k`, and returns the channel on which the result arrives.
fn enqueue(client: &Client) -> Receiver<Result<Lock, Error>> {
    let (sender, result) = mpsc::channel();
    client
        .acquire("k")
        .submit(move |lock| drop(sender.send(lock)));
    result
}

#[test]
fn client_survives_handoff_and_failover() {
    let peers: Vec<String> = (0..3)
        .map(|_| Server::free_address().expect("a free address").to_string())
        .collect();
    let start = |node: &String| {
        let builder = Server::builder().cluster(&peers, node);
        builder.start_blocking().expect("start the server")
    };
    let first_node = start(&peers[0]);
    let second_node = start(&peers[1]);
    let _third_node = start(&peers[2]);

    let holder = Client::new(&peers).expect("a client");
    wait_for_standbys(&peers, 2);
    let lock = holder.acquire("k").block().expect("acquire");

    // Two more clients queue for the key, one after the other.
    let first_waiter = Client::new(&peers).expect("a client");
    let second_waiter = Client::new(&peers).expect("a client");
    let waiters = || holder.waiters("k", 1).block().expect("reply").count;
    let first_result = enqueue(&first_waiter);
    eventually("the first waiter", || waiters() >= 1);
    let second_result = enqueue(&second_waiter);
    eventually("the second waiter", || waiters() >= 2);

    // After a handoff, the lock is still held, and passes to the first waiter.
    first_node.stop_blocking().expect("graceful shutdown");
    wait_for_standbys(&peers, 1);
    assert!(lock.is_held());
    assert_eq!(lock.release().block(), Ok(true));
    let result = first_result.recv_timeout(TIMEOUT).expect("a result");
    let first_grant = result.expect("first waiter's grant");
    assert!(first_grant.token() > lock.token());

    // After a failover, that grant is still held, and passes to the second waiter.
    second_node.kill().expect("kill the server");
    assert_eq!(first_grant.release().block(), Ok(true));
    let result = second_result.recv_timeout(TIMEOUT).expect("a result");
    let second_grant = result.expect("second waiter's grant");
    assert!(second_grant.token() > first_grant.token());
}

#[test]
fn returning_node_preempts_and_keeps_a_held_lock() {
    let mut cluster = Cluster::running(Priority, 2);
    let mut client = connect_with_id(cluster.addresses[0], 'a');
    let held = token(&client.request("A k 30 5 #1"));
    drop(client);

    // Node 1 takes over the lock.
    cluster.stop(0);
    cluster.wait_for(1, "role=active");
    let mut client = connect_with_id(cluster.addresses[1], 'a');
    let reply = client.request("I k");
    assert!(reply.starts_with(&format!("I k held {held} ")), "{reply}");

    // Node 0 has the higher priority, so it becomes active again when it returns.
    cluster.start(0);
    assert_eq!(client.read_line(), format!("N {}", cluster.addresses[0]));
    cluster.until_synced(0);

    // It started without any state, yet has the lock and continues the tokens.
    let mut client = connect_with_id(cluster.addresses[0], 'a');
    assert_eq!(client.request(&format!("K k {held} 30 #2")), "K k ok #2");
    let next = token(&client.request("A other 30 5 #3"));
    assert!(next > held);
}
