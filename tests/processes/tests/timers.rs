//! Timer accuracy. Firing early is always a bug. Delays depend on the machine's load, so they are
//! printed and only loosely bounded.
//!
//! `A key 60 5` acquires a key with a lease of 60 s, which outlasts any test, and waits at most
//! 5 s. A wait of 0 has no limit. See `docs/protocol.md` for the other requests.

use fairlock_test_support::{Node, RawClient, TIMEOUT, token, until};
use std::time::{Duration, Instant};

/// How late a timer or a reply may be. This is a margin for loaded machines.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// Returns the timer durations to try, in milliseconds. The exact values do not matter: many short
/// ones give an error in rounding many chances to fire early, and together they take about 5 s.
fn durations_ms() -> impl Iterator<Item = u64> {
    (3..180).step_by(3)
}

/// Prints the delays, and asserts that all are below `MAX_DELAY`.
fn assert_not_late(label: &str, mut delays: Vec<Duration>) {
    delays.sort();
    let worst = delays.last().copied().expect("at least one sample");
    println!(
        "{label}: median delay {:?}, maximum {worst:?}",
        delays[delays.len() / 2]
    );
    assert!(worst < MAX_DELAY, "{label}: late by {worst:?}");
}

#[test]
fn waits_never_time_out_early() {
    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    holder.acquire("A k 60 5");
    let mut client = node.connect();

    let mut delays = Vec::new();
    for wait_ms in durations_ms() {
        let wait = Duration::from_millis(wait_ms);
        let started = Instant::now();
        assert_eq!(client.request(&format!("A k 60 0.{wait_ms:03}")), "T k");
        let waited = started.elapsed();

        assert!(waited >= wait, "a wait of {wait:?} ended after {waited:?}");
        delays.push(waited - wait);
    }

    assert_not_late("waits", delays);
}

#[test]
fn leases_never_expire_early() {
    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    let mut waiter = node.connect();

    let mut delays = Vec::new();
    for lease_ms in durations_ms() {
        let lease = Duration::from_millis(lease_ms);
        let key = format!("k{lease_ms}");

        // The lease starts between `started` and `granted`.
        let started = Instant::now();
        holder.acquire(&format!("A {key} 0.{lease_ms:03} 5"));
        let granted = Instant::now();

        // The waiter gets the key when the lease expires.
        waiter.acquire(&format!("A {key} 60 0"));
        assert!(
            started.elapsed() >= lease,
            "a lease of {lease:?} expired early"
        );
        delays.push(granted.elapsed().saturating_sub(lease));
    }

    assert_not_late("leases", delays);
}

#[test]
fn mass_expiry_grants_all_waiters() {
    const KEYS: usize = 10_000;
    /// The number of the holder's requests in flight.
    const KEYS_PER_BLOCK: usize = 100;
    /// Long enough that the waiters normally queue before the first lease expires.
    const LEASE: Duration = Duration::from_millis(1500);

    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    let mut waiter = node.connect();

    // Every key gets a holder with a short lease, and a waiter.
    let started = Instant::now();
    for block in 0..KEYS / KEYS_PER_BLOCK {
        let lines: String = (0..KEYS_PER_BLOCK)
            .map(|number| format!("A {block}.{number} {} 5\n", LEASE.as_secs_f64()))
            .collect();
        holder.send(lines.as_bytes());
        for _ in 0..KEYS_PER_BLOCK {
            token(&holder.read_line());
        }

        let lines: String = (0..KEYS_PER_BLOCK)
            .map(|number| format!("A {block}.{number} 60 0\n"))
            .collect();
        waiter.send(lines.as_bytes());
    }

    // No waiter is granted its key before a lease has expired.
    let mut bystander = node.connect();
    token(&waiter.read_line());
    assert!(started.elapsed() >= LEASE);

    // All other waiters get their keys too, and the node answers pings meanwhile.
    let receiver = std::thread::spawn(move || {
        for _ in 1..KEYS {
            token(&waiter.read_line());
        }
    });
    let mut slowest = Duration::ZERO;
    while !receiver.is_finished() {
        let started = Instant::now();
        bystander.expect_no_reply();
        slowest = slowest.max(started.elapsed());
    }
    receiver.join().expect("waiter thread");

    println!("maximum bystander latency: {slowest:?}");
    assert!(slowest < MAX_DELAY);
}

/// After a pause, the node must read pending input before it runs expired timers.
#[test]
fn renewal_during_pause_counts() {
    let node = Node::ephemeral(&[]);
    let mut holder = node.connect();
    let mut waiter = node.connect();

    // The holder has a lease of 1 s, and the waiter would get the key if it expired.
    let held = holder.acquire("A k 1 5");
    waiter.send_line("A k 60 30");
    until(&mut holder, "S", |reply| reply.contains(" waiting=1 "));

    node.pause();
    holder.send_line(&format!("K k {held} 60"));
    // Let the lease of 1 s run out during the pause.
    std::thread::sleep(Duration::from_millis(1800));
    node.resume();

    assert_eq!(holder.read_line(), "K k ok");
    waiter.expect_no_reply();
}

#[test]
fn ping_during_pause_prevents_idle_timeout() {
    let node = Node::ephemeral(&["--idle-timeout", "1"]);
    let mut client = RawClient::with_id(node.address(), 'a');

    node.pause();
    client.send_line("P #1");
    // Let the idle timeout of 1 s pass during the pause.
    std::thread::sleep(Duration::from_millis(1500));
    node.resume();

    assert_eq!(client.read_line(), "P #1");
    assert_eq!(client.request("P #2"), "P #2");
}

#[test]
fn idle_node_uses_no_cpu() {
    /// Enough pending leases that scanning them periodically would show in the CPU time.
    const KEYS: usize = 100_000;
    /// The number of requests in flight.
    const KEYS_PER_BLOCK: usize = 1000;
    /// The unit in which the kernel reports CPU time. Any work at all can add one.
    const TICK: Duration = Duration::from_millis(10);

    // The leases of an hour do not expire during the test.
    let node = Node::ephemeral(&[]);
    let mut client = node.connect();
    for block in 0..KEYS / KEYS_PER_BLOCK {
        let lines: String = (0..KEYS_PER_BLOCK)
            .map(|number| format!("A {block}.{number} 3600 5\n"))
            .collect();
        client.send(lines.as_bytes());
        for _ in 0..KEYS_PER_BLOCK {
            token(&client.read_line());
        }
    }

    // Retry until any background work from the requests has finished.
    let started = Instant::now();
    loop {
        let before = node.cpu_time();
        std::thread::sleep(Duration::from_secs(1));
        let used = node.cpu_time() - before;
        println!("{used:?} in a second with {KEYS} held keys");

        if used <= TICK {
            break;
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "still using {used:?} per second"
        );
    }
}
