//! Nodes that accept no new connection, while their open ones work.

use super::closed_ports::assert_keeps_leading;
use super::world::{FAILURE_TIMEOUT_MS, HANDOFF_MS, PROPAGATION_MS, SEVERAL_ELECTIONS_MS, World};
use crate::types::lock;
use crate::{PortFault, PortState};
use fairlock_engine::raft::RaftRequest;

/// A leader tolerates a fault for two failure timeouts. One more is allowed for the handoff.
const REPLACED_AFTER_MS: u64 = 3 * FAILURE_TIMEOUT_MS;
/// A check starts within a heartbeat, and its dials time out after one failure timeout. The next
/// probe then reports the result.
const CHECK_MS: u64 = 2 * FAILURE_TIMEOUT_MS;

pub(super) fn failing(fault: PortFault) -> PortState {
    PortState {
        fault: Some(fault),
        ..PortState::default()
    }
}

async fn millis_until_leads(world: &mut World, index: usize) -> u64 {
    world
        .millis_until(|world| world.nodes[index].app.epoch.is_some())
        .await
}

/// Returns the peers that node `index` cannot connect to, each with the reason.
fn problems(world: &World, index: usize) -> Vec<String> {
    let failures = &world.nodes[index].app.status.dial_failures;
    failures.iter().map(ToString::to_string).collect()
}

#[tokio::test(start_paused = true)]
async fn leader_with_port_fault_hands_off_until_the_repair() {
    for fault in [PortFault::CertificateExpired, PortFault::OutOfDescriptors] {
        let mut world = World::running(3, 0).await;

        world.set_port(0, failing(fault));
        let took = millis_until_leads(&mut world, 1).await;
        assert!(took < REPLACED_AFTER_MS, "{took} ms");
        assert_keeps_leading(&mut world, 1).await;

        // The node names the cause, and so do its peers.
        assert_eq!(world.nodes[0].app.status.fault, Some(fault.reason()));
        let problem = format!("cannot reach 0: {}", fault.reason());
        assert_eq!(problems(&world, 1), [problem]);

        world.set_port(0, PortState::default());
        world.settle(0, 3).await;
        assert!(problems(&world, 1).is_empty());
    }
}

/// A new leader would have to dial node 2, which fails now or is about to.
#[tokio::test(start_paused = true)]
async fn leader_with_port_fault_stays_unless_a_majority_is_fit() {
    let expired = failing(PortFault::CertificateExpired);
    let expiring = PortState {
        expires_soon: true,
        ..PortState::default()
    };

    let mut world = World::running(3, 0).await;
    world.set_port(0, expired);
    for state in [expiring, expired] {
        world.set_port(2, state);
        assert_keeps_leading(&mut world, 0).await;
    }

    // The followers are synced, but an election among them must not be held either.
    world.set_port(1, expired);
    assert_keeps_leading(&mut world, 0).await;
}

/// The followers know of no fault, until the leader's report makes them check their dials.
#[tokio::test(start_paused = true)]
async fn leader_with_port_fault_stays_if_the_others_cannot_dial_each_other() {
    let mut world = World::running(3, 0).await;
    for index in 0..3 {
        world.drop_new_connections(index, 0..3);
    }

    world.set_port(0, failing(PortFault::OutOfDescriptors));
    assert_keeps_leading(&mut world, 0).await;
}

/// Nodes 2 to 4 are a majority without node 1.
#[tokio::test(start_paused = true)]
async fn follower_with_port_fault_is_not_chosen() {
    let mut world = World::running(5, 0).await;
    world.set_port(1, failing(PortFault::CertificateExpired));
    world.run_for(PROPAGATION_MS).await;

    world.request(0, RaftRequest::Leave);
    world.run_for(HANDOFF_MS).await;
    assert_eq!(world.leader(), Some(2));
}

/// Starts a cluster of three in which the certificate of `follower` has expired. The cluster is
/// idle, so that either follower's log is long enough to win an election.
async fn with_expired_follower(follower: usize) -> World {
    let mut world = World::running(3, 0).await;
    world.nodes[0].app.idle = true;
    world.set_port(follower, failing(PortFault::CertificateExpired));
    world.run_for(PROPAGATION_MS).await;
    world
}

/// The other follower still has a probe connection for its votes, but could not replicate.
#[tokio::test(start_paused = true)]
async fn follower_with_port_fault_is_elected_if_no_other_can_lead() {
    for follower in [1, 2] {
        let mut world = with_expired_follower(follower).await;

        world.kill(0).await;
        world.run_for(SEVERAL_ELECTIONS_MS).await;
        assert_eq!(world.leader(), Some(follower));

        // Node 1 must not preempt node 2 either.
        assert_keeps_leading(&mut world, follower).await;
    }
}

/// The other follower could lead only until node 0 exits.
#[tokio::test(start_paused = true)]
async fn follower_with_port_fault_is_chosen_if_no_other_can_lead() {
    for follower in [1, 2] {
        let mut world = with_expired_follower(follower).await;

        world.request(0, RaftRequest::Leave);
        world.run_for(HANDOFF_MS).await;
        assert_eq!(world.leader(), Some(follower));

        world.kill(0).await;
        assert_keeps_leading(&mut world, follower).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_dials_of_a_majority_replace_the_leader_until_the_repair() {
    let mut world = World::running(3, 0).await;

    // Nobody dials, so the firewall goes unnoticed.
    world.drop_new_connections(0, 1..3);
    assert_keeps_leading(&mut world, 0).await;
    assert_eq!(lock(&world.network).test_dials, 0);

    // One report to each follower is enough.
    world.report_failed_dials(0, 1..3);
    let took = millis_until_leads(&mut world, 1).await;
    assert!(took < CHECK_MS + REPLACED_AFTER_MS, "{took} ms");
    assert_keeps_leading(&mut world, 1).await;
    assert_eq!(problems(&world, 1).len(), 1);

    // After the repair, the first node leads again, and the checks stop.
    world.heal();
    world.settle(0, 3).await;
    world.run_for(CHECK_MS).await;
    let dials = lock(&world.network).test_dials;
    world.run_for(CHECK_MS).await;
    assert_eq!(lock(&world.network).test_dials, dials);
}

/// The successor can dial node 0, which therefore stays synced and has the highest priority.
#[tokio::test(start_paused = true)]
#[ignore = "needs an optimized build; use `tests/run simulation`"]
async fn node_that_no_majority_can_dial_does_not_preempt() {
    let mut world = World::running(5, 0).await;
    world.drop_new_connections(0, 2..5);
    world.report_failed_dials(0, 1..5);

    millis_until_leads(&mut world, 1).await;
    assert_keeps_leading(&mut world, 1).await;
    assert!(world.nodes[1].app.status.members[0].is_synced());
}

/// Clients can cause any number of reports, for example by filling the leader.
#[tokio::test(start_paused = true)]
async fn false_reports_cause_few_dials_and_no_handoff() {
    /// Four checks per failure timeout, by two followers, to two peers.
    const MAX_DIALS_PER_TIMEOUT: usize = 4 * 2 * 2;
    const TIMEOUTS: usize = 6;
    const REPORTS_PER_TIMEOUT: usize = 25;

    let mut world = World::running(3, 0).await;
    let epoch = world.nodes[0].app.epoch;
    world.set_overloaded(0, true);
    for _ in 0..TIMEOUTS * REPORTS_PER_TIMEOUT {
        world.report_failed_dials(0, 1..3);
        world
            .run_for(FAILURE_TIMEOUT_MS / REPORTS_PER_TIMEOUT as u64)
            .await;
    }

    assert_eq!(world.nodes[0].app.epoch, epoch);
    let dials = lock(&world.network).test_dials;
    assert!(
        (1..=TIMEOUTS * MAX_DIALS_PER_TIMEOUT).contains(&dials),
        "{dials}"
    );
}

#[tokio::test(start_paused = true)]
async fn failed_dials_of_one_follower_change_nothing() {
    for (size, running) in [(3, 3), (3, 2), (2, 2)] {
        let mut world = World::running(size, 0).await;
        for index in running..size {
            world.kill(index).await;
        }

        world.drop_new_connections(0, [1]);
        world.report_failed_dials(0, 1..running);
        assert_keeps_leading(&mut world, 0).await;

        // The follower stays ready, redirects its clients, and reports the problem.
        let follower = &world.nodes[1].app.status;
        assert_eq!(follower.fault, None);
        assert_eq!(follower.leader.as_deref(), Some("0"));
        assert_eq!(problems(&world, 1).len(), 1);
    }
}

/// A successor could dial nobody, so a handoff would also stop the connected clients.
#[tokio::test(start_paused = true)]
async fn leader_stays_if_every_node_drops_new_connections() {
    let mut world = World::running(3, 0).await;
    for index in 0..3 {
        world.drop_new_connections(index, 0..3);
    }

    world.report_failed_dials(0, 1..3);
    assert_keeps_leading(&mut world, 0).await;
}

/// A stranger can overflow the kernel's accept queue, which drops the dials of the followers.
#[tokio::test(start_paused = true)]
async fn flooded_leader_ignores_failed_dials() {
    let mut world = World::running(3, 0).await;
    let flooded = PortState {
        flooded: true,
        ..PortState::default()
    };
    world.set_port(0, flooded);
    world.drop_new_connections(0, 1..3);

    world.report_failed_dials(0, 1..3);
    assert_keeps_leading(&mut world, 0).await;
}
