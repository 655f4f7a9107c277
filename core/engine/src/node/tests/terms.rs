//! Terms that are written slowly or not at all, and the renewal of a term while a peer is absent
//! (Fencing tokens 3).
//!
//! Nodes exchange messages only in `Group::run`, so a node that is advanced on its own is
//! partitioned from its peers. Its wall clock starts at 1, and moves only when a test sets it.

use super::harness::{FAILURE_TIMEOUT, Group, Harness, Pair, STARTUP, assert_prefix, asynchronous};
use super::network::FAILOVER;
use crate::Config;
use crate::journal::{DiskQueue, Durability, Fault};
use fairlock_protocol::Role;

/// The milliseconds from the first absence of a peer in a term until that term may be renewed.
const RENEWAL_DELAY: u64 = 30_000;
/// The milliseconds by which a test stays clear of the end of that delay.
const MARGIN: u64 = 1000;
/// A wall clock, in seconds, that is far ahead of the first terms.
const MUCH_LATER: u32 = 1000;

/// Grants and releases a lock, and returns the term of its token.
///
/// If a renewal of the term is due, this starts it. Only the next grant is then in the new term.
fn grant(node: &mut Harness) -> u64 {
    let client = node.connect();
    let token = node.acquire(client, "A k 30 -");
    node.request(client, &format!("R k {token}"));
    // The term is in the upper 32 bits.
    token >> 32
}

/// Asserts that the node grants in `term`, and that doing so starts no renewal.
#[track_caller]
fn assert_stays_in_term(node: &mut Harness, term: u64) {
    assert_eq!(grant(node), term);
    assert_eq!(grant(node), term, "the previous grant started a renewal");
}

#[test]
fn slowly_written_term_is_used_for_up_to_30_seconds() {
    /// The seconds by which an unused term may fall behind the wall clock.
    const MAX_AGE: u32 = 30;

    // The node is writing term 1. If that takes too long, it writes a new one from the wall clock,
    // which is then `1 + seconds`.
    for (seconds, term) in [(MAX_AGE, 1), (MAX_AGE + 1, MAX_AGE + 2)] {
        let mut server = Harness::new(Config::default(), Durability::Write);
        server.stalled = Some(DiskQueue::Term);

        server.advance(u64::from(seconds) * 1000);
        server.now.wall += seconds;
        server.resume_disk();
        assert_eq!(grant(&mut server), u64::from(term));
    }
}

#[test]
fn tokens_overtake_those_of_an_absent_peer() {
    let mut pair = Pair::new(asynchronous);
    pair.run(STARTUP);
    let [old, new] = &mut pair.nodes;
    let first = grant(old);

    // Node 1 takes over much later by the wall clock, while node 0 is cut off.
    old.now.wall = MUCH_LATER;
    new.now.wall = MUCH_LATER;
    new.advance(FAILOVER);
    let peer_term = grant(new);

    // Neither a short partition nor a node without clients competes with the other side.
    old.advance(RENEWAL_DELAY - MARGIN);
    assert_stays_in_term(old, first);
    old.advance(2 * RENEWAL_DELAY);
    assert_eq!(u64::from(old.node.status().term), first);

    // With clients, a grant makes node 0 renew its term, at most once in 30 s. The new term is
    // the wall clock, which has advanced by about 90 s.
    let client = old.connect();
    old.request(client, "H 1");
    for wall in [MUCH_LATER + 90, MUCH_LATER + 120] {
        old.now.wall = wall;
        grant(old);
        assert_stays_in_term(old, u64::from(wall));
        old.advance(RENEWAL_DELAY);
    }
    assert!(grant(old) > peer_term);

    // A renewal is no promotion, and clients are not notified of it.
    assert_eq!(old.read(client), "");
    assert_eq!(old.counters().promotions, 1);
}

#[test]
fn renewal_changes_no_lock_or_lease() {
    let mut pair = Pair::new(asynchronous);
    pair.run(STARTUP);
    let server = &mut pair.nodes[0];

    // The key `held` has a holder, whose lease outlasts the test, and a waiter.
    let client = server.connect();
    server.acquire(client, "A held 600 -\nA held 600 0");

    // The peer has been absent for over 30 s, so the next grant starts a renewal.
    server.advance(FAILOVER + RENEWAL_DELAY);
    let before = server.request(client, "I held");
    let first = grant(server);
    assert!(grant(server) > first);
    assert_eq!(server.request(client, "I held"), before);
}

/// After a full outage, the journal with the higher term wins (Durability 7).
#[test]
fn side_with_live_holders_outranks_one_that_clients_have_left() {
    let mut pair = Pair::new(asynchronous);
    pair.run(STARTUP);
    let [abandoned, used] = &mut pair.nodes;

    // Node 1 takes over, and has a holder.
    used.advance(FAILOVER);
    let holder = used.connect();
    let token = used.acquire(holder, "A leader 600 -");

    // The other node notices the absence, and renews its term 30 s later for one last client.
    abandoned.advance(FAILOVER);
    abandoned.advance(RENEWAL_DELAY + MARGIN);
    abandoned.now.wall = MUCH_LATER;
    grant(abandoned);

    // A holder that only renews its lease also makes its node renew the term.
    used.advance(RENEWAL_DELAY + MARGIN);
    used.now.wall = MUCH_LATER + 1;
    used.request(holder, &format!("K leader {token} 600"));
    assert_eq!(abandoned.node.status().term, MUCH_LATER);
    assert_eq!(used.node.status().term, MUCH_LATER + 1);
}

/// The peer may have lost its disk, and with it the term that it used.
#[test]
fn term_is_renewed_once_after_a_peer_returns_even_on_a_slow_disk() {
    let mut group = Group::<3>::new(asynchronous);
    group.run(STARTUP);
    let first = grant(&mut group.nodes[0]);

    // Node 2 is silent for a little over the failure timeout, and a renewal is due 30 s later.
    group.blocked = vec![(2, 0)];
    group.run(FAILURE_TIMEOUT * 3 / 2);
    group.blocked.clear();
    group.run(RENEWAL_DELAY);

    // The node keeps granting in the old term while it writes the new one, even if that takes
    // longer than the failure timeout.
    group.nodes[0].stalled = Some(DiskQueue::Term);
    grant(&mut group.nodes[0]);
    group.run(2 * FAILURE_TIMEOUT);
    assert_eq!(group.nodes[0].node.role(), Role::Active);
    assert_eq!(grant(&mut group.nodes[0]), first);

    // The new term starts. No peer is absent in it, so another delay brings no second renewal.
    group.nodes[0].resume_disk();
    group.run(RENEWAL_DELAY + MARGIN);
    assert_stays_in_term(&mut group.nodes[0], first + 1);
}

#[test]
fn unwritable_first_term_is_fatal() {
    let mut server = Harness::new(Config::default(), Durability::Write);
    server.disk.set_fault(Some(Fault::ReadOnly));
    server.advance(0);

    let error = server.exit.clone().expect("the node exits").unwrap_err();
    assert_prefix(&error, "cannot persist term: ");
    assert_eq!(server.node.poll_timeout(), None);
}
