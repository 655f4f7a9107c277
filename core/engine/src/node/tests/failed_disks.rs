//! What a node does while its journal has failed, with the default `journal_sync` (Durability 6).

use super::harness::{Group, HANDOFF, Harness, Pair, SETTLE, STARTUP, assert_prefix, asynchronous};
use crate::journal::{Durability, Fault};
use crate::{Config, Input};
use fairlock_protocol::Role;

/// The longest short lease, in milliseconds.
const SHORT_LEASE: u64 = 30_000;
/// The milliseconds between two attempts to store the marker of a failure.
const MARKER_RETRY_DELAY: u64 = 1000;

fn request(server: &mut Harness, line: &str) -> String {
    let client = server.connect();
    server.request(client, line)
}

#[test]
fn grants_are_refused_until_the_failure_is_recorded() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let token = server.acquire(client, "A held 30 -");

    server.disk.set_fault(Some(Fault::ReadOnly));
    assert_prefix(&server.request(client, "A k 30 -"), "E A k unavailable ");
    let renewal = format!("K held {token} 30");
    assert_prefix(&server.request(client, &renewal), "E K held unavailable ");
    assert!(server.node.status().not_ready.is_some());

    server.disk.set_fault(Some(Fault::Full));
    server.advance(MARKER_RETRY_DELAY);
    assert_eq!(server.request(client, &renewal), "K held ok");
    assert_eq!(server.node.status().not_ready, None);
}

/// Returns a node that granted a key 10 s ago, and is shutting down although its disk has `fault`.
fn stopping_with(fault: Fault) -> Harness {
    let mut server = Harness::start(|_| {});
    server.advance(5000);
    assert_prefix(&request(&mut server, "A k 30 -"), "A k ");

    // Only the final fsync notices the fault.
    server.disk.set_fault(Some(fault));
    server.advance(10_000);
    server.input(Input::Shutdown);
    server
}

#[test]
fn stop_outlasts_the_grants_unless_the_failure_is_recorded() {
    for fault in [Fault::ReadOnly, Fault::SyncFails] {
        let mut server = stopping_with(fault);
        server.advance(SHORT_LEASE - 10_000 - 1);
        assert_eq!(server.exit, None);

        server.advance(1);
        assert!(matches!(server.exit, Some(Err(_))));
    }
}

#[test]
fn repair_ends_the_wait_of_a_stop() {
    let mut server = stopping_with(Fault::ReadOnly);
    server.advance(SETTLE);
    assert_eq!(server.exit, None);

    server.disk.set_fault(None);
    server.advance(MARKER_RETRY_DELAY);
    assert_eq!(server.exit, Some(Ok(())));
}

#[test]
fn stop_with_a_successor_does_not_wait() {
    let mut pair = Pair::new(asynchronous);
    pair.run(STARTUP);
    request(&mut pair.nodes[0], "A k 30 -");

    pair.nodes[0].disk.set_fault(Some(Fault::ReadOnly));
    pair.nodes[0].input(Input::Shutdown);
    pair.run(SETTLE);
    assert_eq!(pair.nodes[0].exit, Some(Ok(())));
}

#[test]
fn single_node_starts_on_a_full_disk() {
    let mut server = Harness::start(|_| {});
    request(&mut server, "A long 3600 -");
    server.disk.kill();
    server.disk.set_fault(Some(Fault::Full));

    let mut server = Harness::recover(Config::default(), Durability::Write, 1, server.disk);
    assert_prefix(&request(&mut server, "A k 30 -"), "A k ");
    assert_prefix(&request(&mut server, "I long"), "I long held ");
}

/// Returns a cluster that holds a long grant, and in which the journals of the `full` nodes have
/// failed.
fn cluster_with_full_disks(full: &[usize]) -> Group<3> {
    let mut group = Group::new(asynchronous);
    group.run(STARTUP);
    request(&mut group.nodes[0], "A long 3600 -");
    group.run(STARTUP);

    for &node in full {
        group.nodes[node].disk.set_fault(Some(Fault::Full));
    }
    request(&mut group.nodes[0], "A short 30 -");
    group.run(SETTLE);
    group
}

#[test]
fn node_hands_off_only_to_a_working_journal() {
    let mut group = cluster_with_full_disks(&[0, 1]);

    // The nodes with higher priorities do not preempt it either.
    for _ in 0..3 {
        assert_eq!(group.nodes[2].node.role(), Role::Active);
        group.run(SETTLE);
    }
    assert_eq!(group.nodes[2].counters().promotions, 1);
    assert_prefix(&request(&mut group.nodes[2], "A k 3600 -"), "A k ");
}

#[test]
fn cluster_with_full_disks_serves_short_grants_through_a_change_of_node() {
    for hands_off in [true, false] {
        let mut group = cluster_with_full_disks(&[0, 1, 2]);
        assert_eq!(group.nodes[0].node.role(), Role::Active);
        assert_eq!(group.nodes[0].node.status().not_ready, None);

        if hands_off {
            group.nodes[0].input(Input::Shutdown);
            group.run(HANDOFF);
        } else {
            group.isolate(0);
            group.run(SETTLE);
        }

        // The successor has never been active, and has overwritten its first term file.
        let successor = &mut group.nodes[1];
        assert_prefix(&request(successor, "A k 30 -"), "A k ");
        assert_prefix(&request(successor, "I long"), "I long held ");
    }
}
