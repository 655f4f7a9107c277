//! Requests that wait for a node to become active (Clustering 11).

use super::harness::{Harness, Pair, assert_prefix};
use crate::journal::{DiskQueue, Durability};
use crate::{Config, Input};
use fairlock_protocol::{Millis, Role};

/// Returns a single node that cannot write its term, and so is not active until its disk resumes.
fn starting_node() -> Harness {
    let mut server = Harness::new(Config::default(), Durability::Write);
    server.stalled = Some(DiskQueue::Term);
    server
}

#[test]
fn deferred_requests_keep_their_order_and_deadline() {
    /// The wait of the second client, in milliseconds.
    const WAIT: u64 = 1000;
    /// The part of that wait for which the node is not yet active.
    const DEFERRAL: u64 = 600;

    // The clients connect in the reverse order of their requests.
    let mut server = starting_node();
    let second = server.connect();
    let first = server.connect();
    let closed = server.connect();

    // Without a term, the node defers acquires. The oldest belongs to a closed connection.
    server.request(closed, "A k 30 0");
    server.input(Input::Closed(closed));
    assert_eq!(server.request(first, "A k 30 0\nP"), "P");
    server.request(second, "A k 30 1\nL x 1\nW x 1");

    // The node becomes active partway through the second client's wait.
    server.advance(DEFERRAL);
    server.resume_disk();
    assert_prefix(&server.read(first), "A k ");

    // The time for which the request was deferred counts towards that wait. Until it ends, only the
    // listings behind the acquire are answered.
    server.advance(WAIT - DEFERRAL - 1);
    assert_eq!(server.read(second), "L x 0\nW x 0");

    // Step just past the deadline.
    server.advance(2);
    assert_eq!(server.read(second), "T k");
}

/// Requests that arrive while the deferred ones are being resumed must run in the order of their
/// arrival, and not in the order of their connections.
#[test]
fn requests_behind_deferred_ones_keep_their_order() {
    let mut server = starting_node();
    let second = server.connect();
    let first = server.connect();
    server.request(first, "H 1\nI other");
    server.request(second, "H 1");

    // The node becomes active, but has not yet resumed the deferred request.
    let term_written = server.disk.finish(DiskQueue::Term).expect("a term write");
    server.node.handle(server.now, Input::Disk(term_written));
    server.drain_outputs();
    assert_eq!(server.node.role(), Role::Active);
    assert_eq!(server.node.deferred.len(), 1);

    // All of this is one step, in which `second` starts its request first but completes it last.
    server.receive_in_step(second, "A k");
    server.receive_in_step(first, "A k 30 0\n");
    server.receive_in_step(second, " 30 -\n");

    server.resume_disk();
    assert_prefix(&server.read(first), "I other free 0\nA k ");
    assert_prefix(&server.read(second), "T k");
}

/// The listing `B k` was sent first, so it must not show the grant of the acquire behind it.
#[test]
fn deferred_request_does_not_overtake_listing() {
    let mut server = starting_node();
    let client = server.connect();

    server.request(client, "B k 1\nA k 30 0");
    server.resume_disk();
    assert_prefix(&server.read(client), "B k 0\nA k ");
}

#[test]
fn deferred_requests_are_bounded_in_bytes_and_in_time() {
    /// The milliseconds for which a try is deferred. The other deadlines are multiples of it.
    const TRY_DEFERRAL: u64 = 100;
    /// The milliseconds for which an acquire without a wait limit is deferred.
    const MAX_DEFERRAL: u64 = 3 * TRY_DEFERRAL;
    /// No request is deferred for longer than five failure timeouts.
    const FAILURE_TIMEOUT: u64 = MAX_DEFERRAL / 5;
    /// A request counts as 250 bytes plus its line, so the third fills the queue.
    const QUEUE_BYTES: u64 = 3 * 250;

    // The pair never runs, so the node keeps waiting for its peer.
    let mut pair = Pair::new(|config| {
        config.cluster.timing.failure_timeout = Millis(FAILURE_TIMEOUT);
        // The queue gets a quarter of `max_memory`.
        config.engine.max_memory = 4 * QUEUE_BYTES;
    });
    let server = &mut pair.nodes[0];

    // The three acquires are deferred, and the inspection finds the queue full.
    let client = server.connect();
    let reply = server.request(client, "A a 30 0\nA b 30 0.2\nA c 30 -\nI d");
    assert_prefix(&reply, "E I d unavailable ");
    assert!(
        reply.ends_with(&format!("exceed {QUEUE_BYTES} bytes")),
        "{reply}"
    );

    // The try fails first, `b` after its own wait of 200 ms, and `a` after `MAX_DEFERRAL`.
    for key in ["c", "b", "a"] {
        server.advance(TRY_DEFERRAL);
        assert_prefix(&server.read(client), &format!("E A {key} unavailable "));
    }
}
