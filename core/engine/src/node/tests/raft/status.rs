//! What a node reports about its cluster, in its status and in errors.

use super::*;

/// Only the leader knows whether a voter is synced. While there is a leader, a follower omits the
/// running voters rather than show them as unsynced.
#[test]
fn follower_lists_reachable_voters_only_without_a_quorum() {
    let member = |id, is_reachable| MemberStatus {
        id,
        address: format!("node:{id}"),
        advertise: format!("node:{id}"),
        role: MemberRole::Follower,
        is_self: false,
        is_reachable,
        health: None,
        lag: None,
        report: None,
    };

    // Member 1 is reachable and member 2 is not. `expected` has `alive` for each listed member.
    for (has_quorum, expected) in [(true, &[false][..]), (false, &[true, false])] {
        let mut node = follower();
        node.input(Input::Raft(RaftEvent::Status(RaftStatus {
            has_quorum,
            members: vec![member(1, true), member(2, false)],
            ..RaftStatus::default()
        })));

        let listed = node.node.status().nodes;
        let alive = Vec::from_iter(listed.iter().map(|member| member.alive));
        assert_eq!(alive, expected);
    }
}

#[test]
fn outage_fails_requests_with_no_quorum() {
    let mut node = follower();

    // The outage is measured from the loss of the quorum, not from the start of the node.
    set_quorum(&mut node, true);
    node.advance(20 * OUTAGE);
    set_quorum(&mut node, false);
    let client = node.connect();

    // At first, an election may be in progress.
    assert_eq!(node.request(client, "A k 1 0\nI k"), "");
    node.advance(OUTAGE - 1);
    assert_eq!(node.read(client), "");

    // Now it is an outage, and requests other than acquires fail.
    node.advance(1);
    assert_eq!(node.read(client), "E I k unavailable no quorum");
    for line in ["K k 1 1", "R k 1", "L - 1", "G list"] {
        let reply = node.request(client, line);
        assert!(reply.ends_with(" unavailable no quorum"), "{line}: {reply}");
    }

    // An acquire waits for five failure timeouts.
    node.advance(5 * FAILURE_TIMEOUT - OUTAGE - 1);
    assert_eq!(node.read(client), "");
    node.advance(1);
    assert_eq!(node.read(client), "E A k unavailable no quorum");
}

#[test]
fn follower_with_fault_is_not_ready() {
    let mut node = follower();
    node.input(Input::Raft(RaftEvent::Status(RaftStatus {
        has_quorum: true,
        synced: true,
        fault: Some("broken"),
        leader: Some("b:1".into()),
        ..RaftStatus::default()
    })));
    assert_eq!(node.node.status().not_ready.as_deref(), Some("broken"));
}

/// The usual advice is to add the node as a member, which cannot work until the fault is corrected.
#[test]
fn empty_node_reports_its_fault_instead_of_advice() {
    let mut node = follower();
    node.input(Input::Raft(RaftEvent::Status(RaftStatus {
        needs_membership: true,
        fault: Some("rejected"),
        ..RaftStatus::default()
    })));
    let reason = node.node.status().not_ready;
    assert_eq!(reason.as_deref(), Some("not a cluster member; rejected"));
}

#[test]
fn counts_commit_times_and_leader_changes() {
    // The leader's first entry commits at once, and its second after 0.25 s.
    let mut node = leader();
    let client = node.connect();
    node.request(client, "A k 30 0");
    node.advance(250);
    commit(&mut node);

    // A read adds no entry, and does not count.
    node.request(client, "I k");
    node.advance(250);
    commit(&mut node);

    // A quorum implies a leader, so only terms 1 and 3 have one.
    for (term, has_quorum) in [(1, true), (1, false), (1, true), (2, false), (3, true)] {
        node.input(Input::Raft(RaftEvent::Status(RaftStatus {
            term,
            has_quorum,
            ..RaftStatus::default()
        })));
    }

    let counters = node.counters();
    let times = &counters.raft_commit_times;
    assert_eq!(times.count(), 2);
    assert_eq!(times.sum(), 0.25);
    assert_eq!(counters.raft_leader_changes, 2);
}
