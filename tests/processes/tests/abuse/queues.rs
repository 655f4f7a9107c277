//! A connection closes with 100,000 queued requests. The node must grant none of them, free their
//! memory, and keep serving a bystander.

use crate::{MIB, Memory, assert_not_delayed, until_status};
use fairlock_processes::bystander::Bystander;
use fairlock_test_support::{Node, RawClient, token};
use std::time::{Duration, Instant};

/// The number of queued requests.
const DEPTH: u64 = 100_000;

/// The number of requests in each write.
const BATCH: u64 = 1000;

/// How long the bystander gets to start its requests before the connection closes.
const HEAD_START: Duration = Duration::from_millis(100);

/// How much of the queue's memory the node may keep.
const MAX_RETAINED: u64 = 8 * MIB;

/// Sends `DEPTH` requests for the key `k` on a new connection, with the client ID `id` if given.
fn fill_queue(node: &Node, id: Option<&str>) -> RawClient {
    let mut client = node.connect();
    if let Some(id) = id {
        client.request(&format!("H 1 id={id}"));
    }

    // Each request has its own tag, so that none counts as a retry.
    for batch in 0..DEPTH / BATCH {
        let lines: String = (1..=BATCH)
            .map(|number| format!("A k 600 0 #{}\n", batch * BATCH + number))
            .collect();
        client.send(lines.as_bytes());
    }
    client
}

/// Queues `DEPTH` requests on a connection with the client ID `id`, and closes it. Checks that the
/// waiter behind them is granted next, and no sooner than `grace`.
fn check_abandoned_queue(label: &str, id: Option<&str>, grace: Duration) {
    let node = Node::with_metrics(&[]);
    let mut holder = node.connect();
    let held = holder.acquire("A k 600 5");
    let mut memory = Memory::baseline(&node);

    // One connection fills the queue, and another waits behind it.
    let deep = fill_queue(&node, id);
    until_status(&mut holder, "waiting", |count| count >= DEPTH);
    let mut last = RawClient::with_id(node.address(), 'b');
    last.send_line("A k 600 0 #1");
    until_status(&mut holder, "waiting", |count| count > DEPTH);
    memory.sample();

    let bystander = Bystander::start(&node);
    std::thread::sleep(HEAD_START);

    // Three connections remain: the holder, the last waiter and the bystander.
    let closed_at = Instant::now();
    drop(deep);
    until_status(&mut holder, "connections", |count| count <= 3);

    // The release skips all the abandoned requests.
    let waiter_grants = || node.metric("fairlock_waiter_grants_total");
    let waiter_grants_before = waiter_grants();
    assert_eq!(holder.request(&format!("R k {held}")), "R k ok");
    let next = token(&last.read_line());
    let took = closed_at.elapsed();
    println!("{label}: next waiter granted after {took:?}");

    assert!(next > held);
    assert_eq!(
        waiter_grants(),
        waiter_grants_before + 1,
        "a disconnected waiter was granted"
    );
    assert!(took >= grace, "{took:?}");

    // The node discards the requests and frees their memory.
    until_status(&mut holder, "waiting", |count| count == 0);
    assert_not_delayed(bystander, label);
    memory.assert_released(label, MAX_RETAINED);
}

#[test]
fn deep_queue_of_anonymous_client_is_skipped_and_freed() {
    check_abandoned_queue("anonymous queue", None, Duration::ZERO);
}

#[test]
fn deep_queue_expires_after_reconnect_grace() {
    /// The default of `reconnect_grace`, which applies only to a client with an ID.
    const GRACE: Duration = Duration::from_millis(500);

    // A client ID has 32 hex digits.
    let id = "a".repeat(32);
    check_abandoned_queue("queue with client id", Some(&id), GRACE);
}
