//! Requests that change nothing in Raft mode (Raft mode 1).

use crate::Mode;
use fairlock_test_support::{RawClient, TIMEOUT, eventually, field};
use std::io::{BufRead, BufReader};

#[test]
fn reads_do_not_grow_the_log() {
    const ROUNDS: u64 = 100;

    let cluster = Mode::Raft.start(3, &[]);
    let mut client = RawClient::connect(cluster.address(0));
    let token = client.acquire("A k 600 5");
    let log = cluster.data_dir(0).join("raft/log");
    let log_bytes = || log.metadata().expect("the log exists").len();

    let shorter_renewal = format!("K k {token} 1");
    let requests = [
        ("I k", "I k held "),
        ("A k 600 -", "T k"),
        ("R k 1", "R k stale"),
        (&shorter_renewal, "K k ok"),
    ];

    let before = log_bytes();
    for _ in 0..ROUNDS {
        for (request, expected) in requests {
            let reply = client.request(request);
            assert!(reply.starts_with(expected), "{request}: {reply}");
        }
    }

    // An entry takes over 20 bytes, so one in each round would exceed this. The margin is for the
    // grant, which the followers may have committed first, and for the leader's own entries.
    let added = log_bytes() - before;
    assert!(added < ROUNDS * 10, "the log grew by {added} bytes");
}

#[test]
fn deposed_leader_answers_no_read() {
    let cluster = Mode::Raft.start(3, &[]);
    let mut reader = RawClient::connect(cluster.address(0));
    assert!(reader.request("I k").starts_with("I k free"));

    // The key is granted while the old leader is paused.
    cluster.node(0).pause();
    let is_active = |index: &usize| field(&cluster.status(*index), "role") == "active";
    let successor = || (1..3).find(is_active);
    eventually("a new leader", || successor().is_some());
    let successor = successor().expect("a new leader");
    RawClient::connect(cluster.address(successor)).acquire("A k 600 5");

    // The request is waiting in the socket when the old leader resumes with its old table.
    reader.send_line("I k");
    cluster.node(0).resume();

    // It may redirect, relay or close the connection, so an error or an empty reply is fine.
    let mut reply = String::new();
    let socket = reader.socket();
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    if let Err(error) = BufReader::new(socket).read_line(&mut reply) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    assert!(!reply.starts_with("I k free"), "{reply}");
}
