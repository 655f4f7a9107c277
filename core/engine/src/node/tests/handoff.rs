//! Handoffs at shutdown, on request and after a disk failure.

use super::harness::{FAILURE_TIMEOUT, Group, Harness, Pair, SETTLE, STARTUP, assert_prefix};
use super::merge;
use super::network::Network;
use super::raft::leader;
use crate::Input;
use crate::cluster::HandoffError;
use crate::journal::{DiskQueue, Durability, Fault};
use crate::raft::{MemberStatus, RaftEvent, RaftRequest, RaftStatus};
use fairlock_protocol::{MemberRole, Role};

fn start() -> Group<3> {
    let mut group = Group::new(|_| {});
    group.run(STARTUP);
    group
}

/// Sends a request to a node, and returns the reply that it has after `millis`.
fn request(group: &mut Group<3>, node: usize, line: &str, millis: u64) -> String {
    let client = group.nodes[node].connect();
    let early = group.nodes[node].request(client, line);
    group.run(millis);
    early + &group.nodes[node].read(client)
}

#[test]
fn shutdown_keeps_lease_deadlines() {
    let mut group = start();
    request(&mut group, 0, "A k 2 -", 1000);

    // Shut down halfway through the lease, and inspect it 10 ms before and after its end.
    group.nodes[0].input(Input::Shutdown);
    group.run(990);
    assert_prefix(&request(&mut group, 1, "I k", 20), "I k held ");
    assert_eq!(request(&mut group, 1, "I k", 0), "I k free 0");
}

#[test]
fn listing_survives_handoff_in_priority_mode() {
    let mut group = start();
    let client = group.nodes[0].connect();
    for key in 0..1000 {
        group.nodes[0].acquire(client, &format!("A {key} 30 -"));
    }
    group.run(50);

    // The listing takes many steps, and the blocked socket stalls it until after the handoff.
    group.nodes[0].set_window(client, Some(0));
    group.nodes[0].request(client, "L - 1000");

    group.nodes[0].input(Input::Shutdown);
    group.run(50);
    assert!(!group.nodes[0].node.engine().is_active());

    group.nodes[0].set_window(client, None);
    assert!(group.nodes[0].read(client).ends_with("\nL - 1000"));
}

#[test]
fn shutdown_redirects_clients_and_ends_when_they_disconnect() {
    let mut group = start();
    let client = group.nodes[0].connect();
    group.nodes[0].acquire(client, "A k 30 -\nA k 30 0");

    group.nodes[0].input(Input::Shutdown);
    group.run(50);
    assert_eq!(group.nodes[0].read(client), "M A k b:1");
    assert_eq!(group.nodes[0].exit, None);

    group.nodes[0].input(Input::Eof(client));
    group.run(10);
    assert_eq!(group.nodes[0].exit, Some(Ok(())));
}

#[test]
fn request_follows_the_role_and_is_idempotent() {
    let mut group = start();
    assert_eq!(
        request(&mut group, 0, "G handoff c:1 #1", 100),
        "M G - c:1 #1"
    );

    // Repeating the request on its target changes nothing. It also suspends preemption, which
    // would otherwise follow after two failure timeouts.
    let term = group.nodes[2].node.engine().term();
    for _ in 0..2 {
        assert_eq!(
            request(&mut group, 2, "G handoff c:1 #1", 3 * FAILURE_TIMEOUT),
            "G 0 #1"
        );
    }

    assert_eq!(group.nodes[2].node.engine().term(), term);
    assert!(request(&mut group, 2, "S", 0).ends_with(" preempt=suspended"));
}

#[test]
fn request_accepts_an_advertised_address() {
    let mut group = Group::new(|config| {
        let node = config.advertise.as_ref();
        config.cluster.advertise = node.map(|node| format!("public-{node}"));
    });
    group.run(STARTUP);

    let reply = request(&mut group, 0, "G handoff public-c:1", 100);
    assert_eq!(reply, "M G - public-c:1");
    assert_eq!(group.nodes[2].node.role(), Role::Active);
}

#[test]
fn request_is_refused_without_a_known_and_synced_target() {
    let mut group = start();
    let term = group.nodes[0].node.engine().term();

    let reply = request(&mut group, 0, "G handoff d:1", 0);
    assert_eq!(
        reply,
        "E G - member d:1 is not a node of this cluster; see `fairlock status`"
    );

    // Node 2 counts as failed, although it still receives from the active node.
    group.blocked = vec![(2, 0)];
    group.run(FAILURE_TIMEOUT + 500);
    let first = group.nodes[0].connect();
    assert_eq!(group.nodes[0].request(first, "G handoff c:1"), "");

    // While the handoff waits for its target, others are refused and locks are still granted.
    for (target, reply) in [("b:1", "E G - busy "), ("c:1", "E G - unavailable ")] {
        let line = format!("G handoff {target}");
        assert_prefix(&request(&mut group, 0, &line, 0), reply);
    }
    assert_prefix(
        &request(&mut group, 0, "A k 1 -", FAILURE_TIMEOUT + 100),
        "A k ",
    );

    // The target has not synced within the failure timeout.
    assert_prefix(
        &group.nodes[0].read(first),
        "E G - member c:1 is not synced",
    );

    assert_eq!(group.nodes[0].node.role(), Role::Active);
    assert_eq!(group.nodes[0].node.engine().term(), term);

    // A single node has no target at all.
    let mut single = Harness::start(|_| {});
    let client = single.connect();
    let reply = single.request(client, "G handoff a:1");
    assert_eq!(reply, "E G - member a single node cannot hand off");
}

#[test]
fn disconnected_holder_keeps_its_lease_on_the_successor() {
    let mut group = start();
    let holder = group.nodes[0].connect();
    let lines = format!(
        "H 1 id={}\nA k 600 - release_after_disconnect=1",
        "1".repeat(32)
    );
    group.nodes[0].request(holder, &lines);

    // The handoff comes before the timer of 1 s fires, and the successor does not inherit it.
    group.nodes[0].input(Input::Eof(holder));
    group.run(500);
    request(&mut group, 0, "G handoff b:1", 450);

    // Repeating the request keeps node 0 from preempting while the timer would have run out.
    request(&mut group, 1, "G handoff b:1", 2000);

    assert_eq!(group.nodes[1].node.role(), Role::Active);
    assert_eq!(group.nodes[1].node.status().stats.held, 1);
}

#[test]
fn grant_retried_on_the_successor_ends_after_a_disconnect() {
    let mut group = start();
    let id = "1".repeat(32);
    let lines = |tag| format!("H 1 id={id}\nA k 600 - release_after_disconnect=1 #{tag}");
    request(&mut group, 0, &lines("1"), 50);
    request(&mut group, 0, "G handoff b:1", 100);

    let successor = &mut group.nodes[1];
    assert_eq!(successor.node.status().stats.held, 1);
    let holder = successor.connect();
    let replies = successor.request(holder, &lines("1.1"));
    assert!(replies.contains("\nA k "), "{replies}");

    // The grant ends 1 s after the disconnect.
    successor.input(Input::Eof(holder));
    group.run(900);
    assert_eq!(group.nodes[1].node.status().stats.held, 1);
    group.run(200);
    assert_eq!(group.nodes[1].node.status().stats.held, 0);
}

#[test]
fn raft_leader_refuses_learners_and_reports_failures() {
    let mut node = leader();

    // The leader, whose epoch is 1, has one follower and one learner.
    let member = |id, role| MemberStatus {
        id,
        address: format!("node:{id}"),
        advertise: format!("public:{id}"),
        role,
        is_self: false,
        is_reachable: true,
        health: None,
        lag: None,
    };
    node.input(Input::Raft(RaftEvent::Status(RaftStatus {
        members: vec![
            member(1, MemberRole::Follower),
            member(2, MemberRole::Learner),
        ],
        ..RaftStatus::default()
    })));

    let client = node.connect();
    let reply = node.request(client, "G handoff node:2");
    assert_prefix(&reply, "E G - member node:2 is a learner");

    // A handoff to the follower goes to Raft, and its reply waits for the result.
    assert_eq!(node.request(client, "G handoff public:1"), "");
    let handoff = RaftRequest::Handoff {
        epoch: 1,
        target: 1,
    };
    assert_eq!(node.raft, [handoff]);

    let failure = RaftEvent::HandoffEnded(Err(HandoffError::Failed));
    node.input(Input::Raft(failure));
    assert_prefix(
        &node.read(client),
        "E G - member public:1 did not take over",
    );
}

#[test]
fn request_fails_during_a_membership_change() {
    let mut node = leader();
    let first = node.connect();
    let second = node.connect();

    // The harness never answers Raft requests, so the change stays pending.
    assert_eq!(node.request(first, "G add node:3"), "");
    assert_prefix(&node.request(second, "G handoff node:1"), "E G - busy ");
}

#[test]
fn shutdown_retries_successor_of_earlier_failed_handoff() {
    let mut network = Network::cluster("abc", "abc");

    // The target cannot write its term, so the handoff times out.
    network.host('b').stalled = Some(DiskQueue::Term);
    let client = network.host('a').connect();
    network.host('a').request(client, "G handoff b:1");
    network.run(3 * FAILURE_TIMEOUT);
    assert!(network.host('a').read(client).contains("did not take over"));

    // Once it has recovered, it is the successor again, ahead of `c`.
    network.host('b').resume_disk();
    network.run(10 * FAILURE_TIMEOUT);
    network.stop('a');
    assert_eq!(network.serving(), "b");
}

#[test]
fn failed_journal_causes_handoff() {
    let mut pair = Pair::with_durability(Durability::Fsync, |_| {});
    pair.run(STARTUP);

    // The fsync of a grant reveals the fault.
    pair.nodes[0].disk.set_fault(Some(Fault::SyncFails));
    assert_prefix(
        &merge::request(&mut pair.nodes[0], "A k 30 -"),
        "E A k unavailable ",
    );

    // Node 1 takes over, and grants locks.
    pair.run(SETTLE);
    merge::acquire(&mut pair.nodes[1], "next");

    // Node 0 takes the role back once its journal has recovered.
    pair.nodes[0].disk.set_fault(None);
    pair.run(SETTLE);
    assert_eq!(pair.nodes[0].node.role(), Role::Active);
}
