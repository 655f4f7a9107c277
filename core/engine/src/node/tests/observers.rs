//! Requests that wait for a change of leader.

use super::harness::{HANDOFF, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use crate::Input;

/// More than the 512 observers that the node answers in one step.
const MANY: usize = 600;

#[test]
fn reports_successor_and_expiry() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let observer = server.connect();

    // The first request only reads the leader, so it is answered at once. The second waits for one.
    assert_eq!(server.request(observer, "O k #1\nO k - #2"), "O k - #1");
    let first = server.acquire(client, "A k 1 0 value=a campaign=1");
    assert_eq!(server.read(observer), format!("O k {first} - value=a #2"));

    // Neither a queued candidate nor a renewal is a change of leader.
    server.request(observer, &format!("O k {first} #3"));
    server.request(
        client,
        &format!("A k 1 0 min_hold=60 campaign=1\nK k {first} 5"),
    );
    assert_eq!(server.read(observer), "");

    // The key passes directly to the candidate. An observer that is outdated is answered at once.
    server.request(client, &format!("R k {first}"));
    let second = first + 1;
    assert_eq!(server.read(observer), format!("O k {second} - #3"));
    assert_eq!(
        server.request(observer, "O k - #4"),
        format!("O k {second} - #4")
    );

    // The lease of 1 s expires. The `min_hold` retains the grant, but that is no leader.
    server.request(observer, &format!("O k {second} #5"));
    server.advance(1000);
    assert_eq!(server.read(observer), "O k - #5");
}

#[test]
fn lock_with_a_value_is_no_leader() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    server.acquire(client, "A k 1 0 value=note");
    assert_eq!(server.request(client, "O k #1"), "O k - #1");
}

#[test]
fn answers_only_outdated_observers() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let token = server.acquire(client, "A k 1 0 campaign=1");

    for tag in 1..=MANY {
        server.request(client, &format!("O k {token} #{tag}"));
    }

    // The last observer already knows that there is no leader, and a reader is not a leader.
    let lines = format!("R k {token}\nO k - #0\nA k 1 0 mode=shared");
    let replies = server.request(client, &lines);
    assert_eq!(replies.matches("O k - #").count(), MANY);
    assert_eq!(server.node.status().stats.observers, 1);
}

#[test]
fn observer_ends_on_cancel_retry_or_disconnect() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let observer = server.connect();
    let closed = server.connect();

    // Three observers end: by a disconnect, by a retry and by a cancellation.
    server.request(closed, "O k - #1");
    server.input(Input::Closed(closed));
    let lines = "O k - #1\nO k - #1.1\nO k - #2\nC k #2.1";
    assert_eq!(server.request(observer, lines), "C k ok #2.1");

    // Another connection cannot cancel the remaining one.
    assert_eq!(server.request(client, "C k #1"), "C k none #1");
    assert_eq!(server.node.status().stats.observers, 1);

    let token = server.acquire(client, "A k 1 0 campaign=1");
    assert_eq!(server.read(observer), format!("O k {token} - #1.1"));
}

#[test]
fn shutdown_fails_observers() {
    let mut server = Harness::start(|_| {});
    let observer = server.connect();
    server.request(observer, "O k - #1");
    server.input(Input::Shutdown);
    assert_prefix(&server.read(observer), "E O k unavailable #1 ");
}

#[test]
fn handoff_redirects_observers() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);
    let observer = pair.nodes[0].connect();
    for tag in 0..MANY {
        pair.nodes[0].request(observer, &format!("O k - #{tag}"));
    }

    pair.nodes[0].input(Input::Shutdown);
    pair.run(HANDOFF);
    let replies = pair.nodes[0].read(observer);
    assert_eq!(replies.matches("M O k b:1 #").count(), MANY);
}

#[test]
fn merge_notifies_and_redirects() {
    let mut pair = Pair::new(|_| {});
    pair.run(STARTUP);
    pair.isolate(0);
    pair.run(SETTLE);

    // Each side of the split brain has an observer, and only node 1 has a leader.
    let a = pair.nodes[0].connect();
    let b = pair.nodes[1].connect();
    let token = pair.nodes[1].acquire(b, "A k 60 0 value=b campaign=1");
    assert_eq!(pair.nodes[0].request(a, "O k - #1"), "");
    assert_eq!(pair.nodes[1].request(b, &format!("O k {token} #1")), "");

    // Node 0 wins, and learns of the leader through the merge.
    pair.blocked.clear();
    pair.run(SETTLE);
    assert_eq!(pair.nodes[0].read(a), format!("O k {token} - value=b #1"));
    assert_eq!(pair.nodes[1].read(b), "M O k a:1 #1");
}
