//! Handoffs at shutdown, on request and after a disk failure.

use super::connections::HELLO;
use super::harness::{
    FAILURE_TIMEOUT, Group, HANDOFF, Harness, Pair, SETTLE, STARTUP, assert_prefix, asynchronous,
};
use super::merge::{acquire, request};
use super::network::Network;
use super::raft::leader;
use crate::Input;
use crate::cluster::HandoffError;
use crate::journal::{DiskQueue, Durability, Fault};
use crate::raft::{MemberStatus, RaftEvent, RaftRequest, RaftStatus};
use fairlock_protocol::{MemberRole, Role};

/// An acquire whose grant ends [`DISCONNECT_DELAY`] milliseconds after its client disconnects.
const ACQUIRE_WITH_TIMER: &str = "A k 600 - release_after_disconnect=1";
const DISCONNECT_DELAY: u64 = 1000;

/// Enough milliseconds for the standbys to receive the latest entries.
const REPLICATION: u64 = 50;
/// The milliseconds by which an event may miss its expected time.
const MARGIN: u64 = 10;

fn start() -> Group<3> {
    let mut group = Group::new(asynchronous);
    group.run(STARTUP);
    group
}

/// Sends a handoff request to `node`, runs the cluster for [`HANDOFF`], and returns the reply.
fn hand_off(group: &mut Group<3>, node: usize, line: &str) -> String {
    let client = group.nodes[node].connect();
    let early = group.nodes[node].request(client, line);
    group.run(HANDOFF);
    early + &group.nodes[node].read(client)
}

#[test]
fn shutdown_keeps_lease_deadlines() {
    const LEASE_SECONDS: u64 = 2;
    const LEASE: u64 = LEASE_SECONDS * 1000;

    let mut group = start();
    request(&mut group.nodes[0], &format!("A k {LEASE_SECONDS} -"));

    // Shut down halfway through the lease.
    group.run(LEASE / 2);
    group.nodes[0].input(Input::Shutdown);

    // On the successor, the lease ends neither earlier nor later.
    group.run(LEASE / 2 - MARGIN);
    assert_prefix(&request(&mut group.nodes[1], "I k"), "I k held ");
    group.run(2 * MARGIN);
    assert_eq!(request(&mut group.nodes[1], "I k"), "I k free 0");
}

#[test]
fn listing_survives_handoff_in_priority_mode() {
    /// Many times the 64 rows that a listing returns in one step.
    const LOCKS: usize = 1000;

    let mut group = start();
    let client = group.nodes[0].connect();
    for key in 0..LOCKS {
        group.nodes[0].acquire(client, &format!("A {key} 30 -"));
    }
    group.run(REPLICATION);

    // The blocked socket stalls the listing until after the handoff.
    group.nodes[0].set_window(client, Some(0));
    group.nodes[0].request(client, &format!("L - {LOCKS}"));

    group.nodes[0].input(Input::Shutdown);
    group.run(HANDOFF);
    assert!(!group.nodes[0].node.engine().is_active());

    // The last line of a listing has the number of its rows.
    group.nodes[0].set_window(client, None);
    let listing = group.nodes[0].read(client);
    assert!(listing.ends_with(&format!("\nL - {LOCKS}")));
}

#[test]
fn shutdown_redirects_clients_and_ends_when_they_disconnect() {
    let mut group = start();
    let client = group.nodes[0].connect();

    // The first request is granted, and the second waits behind it.
    group.nodes[0].acquire(client, "A k 30 -\nA k 30 0");

    group.nodes[0].input(Input::Shutdown);
    group.run(HANDOFF);
    assert_eq!(group.nodes[0].read(client), "M A k b:1");
    assert_eq!(group.nodes[0].exit, None);

    // The node exits long before its `drain_timeout` of 2 s.
    group.nodes[0].input(Input::Eof(client));
    group.run(MARGIN);
    assert_eq!(group.nodes[0].exit, Some(Ok(())));
}

#[test]
fn request_follows_the_role_and_is_idempotent() {
    let mut group = start();
    assert_eq!(hand_off(&mut group, 0, "G handoff c:1 #1"), "M G - c:1 #1");

    // Repeating the request on its target changes nothing. It also suspends preemption, which
    // would otherwise follow after two failure timeouts.
    let term = group.nodes[2].node.engine().term();
    for _ in 0..2 {
        assert_eq!(hand_off(&mut group, 2, "G handoff c:1 #1"), "G 0 #1");
        group.run(3 * FAILURE_TIMEOUT);
    }

    assert_eq!(group.nodes[2].node.engine().term(), term);
    assert!(request(&mut group.nodes[2], "S").ends_with(" preempt=suspended"));
}

#[test]
fn request_accepts_an_advertised_address() {
    let mut group = Group::new(|config| {
        asynchronous(config);
        let node = config.advertise.as_ref();
        config.cluster.advertise = node.map(|node| format!("public-{node}"));
    });
    group.run(STARTUP);

    let reply = hand_off(&mut group, 0, "G handoff public-c:1");
    assert_eq!(reply, "M G - public-c:1");
    assert_eq!(group.nodes[2].node.role(), Role::Active);
}

#[test]
fn request_is_refused_without_a_known_and_synced_target() {
    let mut group = start();
    let term = group.nodes[0].node.engine().term();

    let reply = request(&mut group.nodes[0], "G handoff d:1");
    assert_eq!(
        reply,
        "E G - member d:1 is not a node of this cluster; see `fairlock status`"
    );

    // Node 2 counts as failed, although it still receives from the active node.
    group.blocked = vec![(2, 0)];
    group.run(FAILURE_TIMEOUT * 3 / 2);
    let first = group.nodes[0].connect();
    assert_eq!(group.nodes[0].request(first, "G handoff c:1"), "");

    // While the handoff waits for its target, another is refused, and a repetition must be retried.
    let active = &mut group.nodes[0];
    assert_prefix(&request(active, "G handoff b:1"), "E G - busy ");
    assert_prefix(&request(active, "G handoff c:1"), "E G - unavailable ");

    // Locks are still granted.
    assert_prefix(&request(active, "A k 1 -"), "A k ");

    // The target does not sync within the failure timeout.
    group.run(FAILURE_TIMEOUT + MARGIN);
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
    group.nodes[0].request(holder, HELLO);
    group.nodes[0].acquire(holder, ACQUIRE_WITH_TIMER);

    // The handoff comes before the timer fires, and the successor does not inherit it.
    group.nodes[0].input(Input::Eof(holder));
    group.run(DISCONNECT_DELAY / 2);
    hand_off(&mut group, 0, "G handoff b:1");

    // Repeating the request keeps node 0 from preempting while the timer would have run out.
    hand_off(&mut group, 1, "G handoff b:1");
    group.run(2 * DISCONNECT_DELAY);

    assert_eq!(group.nodes[1].node.role(), Role::Active);
    assert_eq!(group.nodes[1].node.status().stats.held, 1);
}

#[test]
fn grant_retried_on_the_successor_ends_after_a_disconnect() {
    let mut group = start();
    let lines = |tag| format!("{HELLO}\n{ACQUIRE_WITH_TIMER} #{tag}");
    request(&mut group.nodes[0], &lines("1"));
    group.run(REPLICATION);
    hand_off(&mut group, 0, "G handoff b:1");

    // The successor has the grant, and the holder repeats its request there. The tag `1.1` marks a
    // retry of request 1.
    let successor = &mut group.nodes[1];
    assert_eq!(successor.node.status().stats.held, 1);
    let holder = successor.connect();
    let replies = successor.request(holder, &lines("1.1"));
    assert!(replies.contains("\nA k "), "{replies}");

    // A disconnect from the successor now starts the timer.
    successor.input(Input::Eof(holder));
    group.run(DISCONNECT_DELAY - MARGIN);
    assert_eq!(group.nodes[1].node.status().stats.held, 1);
    group.run(2 * MARGIN);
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
        report: None,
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

    // The target cannot write its term, so the handoff times out after one failure timeout.
    network.host('b').stalled = Some(DiskQueue::Term);
    let client = network.host('a').connect();
    network.host('a').request(client, "G handoff b:1");
    network.run(3 * FAILURE_TIMEOUT);
    assert!(network.host('a').read(client).contains("did not take over"));

    // Once it has recovered, it is the successor again, ahead of `c`. The wait is only a margin.
    network.host('b').resume_disk();
    network.run(10 * FAILURE_TIMEOUT);
    network.stop('a');
    assert_eq!(network.serving(), "b");
}

#[test]
fn failed_journal_causes_handoff() {
    let mut pair = Pair::with_durability(Durability::Fsync, asynchronous);
    pair.run(STARTUP);

    // The fsync of a grant reveals the fault.
    pair.nodes[0].disk.set_fault(Some(Fault::SyncFails));
    assert_prefix(
        &request(&mut pair.nodes[0], "A k 30 -"),
        "E A k unavailable ",
    );

    // Node 1 takes over, and grants locks.
    pair.run(SETTLE);
    acquire(&mut pair.nodes[1], "next");

    // Node 0 takes the role back once its journal has recovered. The retry comes 5 s after the
    // failure, which is early in this second `SETTLE`.
    pair.nodes[0].disk.set_fault(None);
    pair.run(SETTLE);
    assert_eq!(pair.nodes[0].node.role(), Role::Active);
}
