//! A connection closes with 100,000 queued requests. Removing them must neither delay a bystander
//! nor leak memory.

use crate::{MAX_P99, MIB, assert_memory_released, status};
use fairlock_processes::bystander::Bystander;
use fairlock_test_support::{Node, RawClient};
use std::time::{Duration, Instant};

/// The number of queued requests.
const DEPTH: usize = 100_000;

/// The number of requests in each write.
const BATCH: usize = 1000;

/// Queues `DEPTH` requests on a connection with the client ID `id`, and closes it. Checks that the
/// waiter behind them is granted next, and no sooner than `grace`.
fn deep_queue(label: &str, id: Option<&str>, grace: Duration) {
    let node = Node::with_metrics(&[]);
    let mut holder = node.connect();
    let held = holder.acquire("A k 600 5");
    let before = node.rss();

    // One connection fills the queue, and another waits behind it.
    let mut deep = node.connect();
    if let Some(id) = id {
        deep.request(&format!("H 1 id={id}"));
    }
    for batch in 0..DEPTH / BATCH {
        let lines: String = (0..BATCH)
            .map(|number| format!("A k 600 0 #{}\n", batch * BATCH + number + 1))
            .collect();
        deep.send(lines.as_bytes());
    }
    while status(&mut holder, "waiting") < DEPTH as u64 {}
    let mut last = RawClient::with_id(node.address(), 'b');
    last.send_line("A k 600 0 #1");
    while status(&mut holder, "waiting") <= DEPTH as u64 {}
    let peak = node.rss();

    let bystander = Bystander::start(&node);
    std::thread::sleep(Duration::from_millis(100));

    // Only the holder, the last waiter and the bystander stay connected.
    let started = Instant::now();
    drop(deep);
    while status(&mut holder, "connections") > 3 {}

    // The release skips all the abandoned requests.
    let waiter_grants = || node.metric("fairlock_waiter_grants_total");
    let waiter_grants_before = waiter_grants();
    assert_eq!(holder.request(&format!("R k {held}")), "R k ok");
    let next = fairlock_test_support::token(&last.read_line());
    let took = started.elapsed();
    println!("{label}: next waiter granted after {took:?}");

    assert!(next > held);
    assert_eq!(
        waiter_grants(),
        waiter_grants_before + 1,
        "a disconnected waiter was granted"
    );
    assert!(took >= grace, "{took:?}");

    while status(&mut holder, "waiting") > 0 {}
    let latencies = bystander.finish(label);
    assert!(latencies.p99 < MAX_P99);
    assert_memory_released(&node, label, before, peak, 8 * MIB);
}

#[test]
fn deep_queue_cleanup_does_not_block() {
    deep_queue("anonymous queue", None, Duration::ZERO);
}

#[test]
fn deep_queue_expires_after_reconnect_grace() {
    /// The default of `reconnect_grace`, which applies only to a client with an ID.
    const GRACE: Duration = Duration::from_millis(500);

    let id = "a".repeat(32);
    deep_queue("queue with client id", Some(&id), GRACE);
}
