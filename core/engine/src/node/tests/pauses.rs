//! What a node does first after its process was paused.

use super::connections::{HELLO, IDLE_TIMEOUT, TIMEOUT_GRACE};
use super::harness::{FAILURE_TIMEOUT, Harness};
use super::merge::start;
use super::steps::fill;
use crate::Input;
use fairlock_protocol::Millis;

/// A pause, in milliseconds, that outlasts the leases of 1 s in these tests. The node misses their
/// deadline by more than 500 ms, from which it concludes that it was paused.
const PAUSE: u64 = 2000;
/// A pause that also outlasts the idle timeout and its grace. The factor is a margin.
const IDLE_PAUSE: u64 = 4 * IDLE_TIMEOUT;

/// Moves the clock without running the node.
///
/// [`Harness::pause`] would also run the node until it is idle. The node would then find no input
/// and expire its leases, before a test could pass it a request.
fn skip(server: &mut Harness, millis: u64) {
    server.now.time = server.now.time.after(Millis(millis));
}

#[test]
fn idle_timeout_waits_for_input_after_a_pause() {
    let mut server = Harness::start(|_| {});
    let live = server.connect();
    let silent = server.connect();
    for client in [live, silent] {
        server.request(client, HELLO);
    }

    // Both timeouts elapse during the pause, but one client's input is read just in time.
    server.pause(IDLE_PAUSE);
    server.advance(TIMEOUT_GRACE - 1);
    assert_eq!(server.request(live, "P"), "P");

    // The grace ends for the other client.
    server.advance(2 * TIMEOUT_GRACE);
    assert!(server.sockets[&silent].closed);
    assert!(!server.sockets[&live].closed);
}

#[test]
fn input_during_pause_precedes_expiry() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    server.request(client, HELLO);
    let token = server.acquire(client, "A k 1 -");
    server.acquire(client, "A other 1 -");

    // Both leases and the connection's idle timeout end during the pause, and the timer fires
    // before the renewal is read.
    skip(&mut server, IDLE_PAUSE);
    server.node.handle(server.now, Input::Timeout);

    assert_eq!(server.request(client, &format!("K k {token} 5")), "K k ok");
    assert_eq!(server.request(client, "I other"), "I other free 0");
}

#[test]
fn leases_expire_after_a_pause_under_load() {
    /// The milliseconds for which expiry waits after a pause, if input keeps arriving.
    const MAX_DELAY: u64 = 100;
    const FAST_ROUND: u64 = 10;
    /// A round that is so slow that it looks like another pause.
    const SLOW_ROUND: u64 = 600;

    // A round is one iteration of the driver's loop. The first starts the delay, and the lease
    // expires in the first round that finds the delay over.
    for round_millis in [FAST_ROUND, SLOW_ROUND] {
        let rounds = 1 + MAX_DELAY.div_ceil(round_millis);

        let mut server = Harness::start(|_| {});
        let socket = server.connect();
        server.acquire(socket, "A k 1 -");
        skip(&mut server, PAUSE);

        // Input arrives in every round, so the node never catches up.
        for _ in 0..rounds {
            assert_eq!(server.node.status().stats.held, 1);
            server.receive_in_step(socket, "P\n");
            server.node.handle(server.now, Input::Timeout);
            server.drain_outputs();
            skip(&mut server, round_millis);
        }
        assert_eq!(server.node.status().stats.held, 0);
    }
}

#[test]
fn pause_is_detected_during_batched_work() {
    let mut server = Harness::start(|_| {});
    let holder = server.connect();
    let client = server.connect();
    let token = server.acquire(holder, "A k 1 -");
    fill(&mut server, client, |_| "A k 30 0".into());

    // The lease ends during a pause, while the node is still removing the client's waiters.
    server.node.handle(server.now, Input::Closed(client));
    skip(&mut server, PAUSE);
    server.node.handle(server.now, Input::Timeout);

    assert_eq!(server.request(holder, &format!("K k {token} 5")), "K k ok");
}

#[test]
fn pause_above_half_the_failure_timeout_defers_requests() {
    // The empty reply stands for a deferred request.
    for (millis, reply) in [
        (FAILURE_TIMEOUT / 2, "I k free 0"),
        (FAILURE_TIMEOUT / 2 + 1, ""),
    ] {
        let mut pair = start::<2>();
        let server = &mut pair.nodes[0];
        let client = server.connect();
        server.pause(millis);
        assert_eq!(server.request(client, "I k"), reply);
    }
}
