//! Discovery and the first promotion.

use super::scenario::*;

/// The wait for absent peers once a client has returned.
const RESTART_GRACE: u64 = 5000;
/// The incarnation in an injected heartbeat. No process of the model has it.
const UNKNOWN_INCARNATION: u64 = 99;

/// Makes every later dial between two nodes end in a rejection, while the dialed node is up.
fn reject_each_other(sim: &mut Scenario, a: usize, b: usize) {
    for (from, to) in [(a, b), (b, a)] {
        sim.world.link_mut(from, to).state.dial_error = Some(LinkEvent::Rejected);
    }
}

/// Both nodes have journals and are down. Dials to node 1 get no answer, so it may be running.
fn outage_with_silent_peer() -> Scenario {
    let mut sim = Scenario::converged(2);
    sim.world.journals = true;
    sim.node(Crash, 1);
    sim.node(Crash, 0);
    sim.node(Isolate, 1);
    sim
}

/// Notifies `node` that a client has returned with a token from its journal.
fn return_client(sim: &mut Scenario, node: usize) {
    let now = sim.world.now;
    let election = &mut sim.world.node_mut(node).election;
    election.record_returning_client(now);
}

#[test]
fn single_node_serves_after_term_write() {
    let mut sim = Scenario::new(1);
    sim.node(Start, 0);
    assert_eq!(sim.mode(0), ServingMode::Defer);
    sim.step(Step::FinishWrite(0));
    assert_eq!(sim.mode(0), ServingMode::Serve);
}

#[test]
fn highest_priority_wins() {
    for order in [[0, 1, 2], [2, 1, 0]] {
        let mut sim = Scenario::new(3);

        // The first node to start finds its peers down. Delay the term writes until all nodes have
        // exchanged heartbeats, so that it does not win by its head start.
        for node in order {
            sim.world.hosts[node].disk = Disk::Hung;
            sim.node(Start, node);
        }
        sim.run(0);

        for node in order {
            sim.step(Step::RepairDisk(node));
        }
        let elapsed = sim.until_serving(0);
        assert_eq!(elapsed, 0, "{order:?}");

        // No other node is promoted, before or after.
        sim.run(LONG_RUN);
        assert_eq!(sim.promotions(), [(0, PromotionReason::Start)], "{order:?}");
    }
}

#[test]
fn waits_for_silent_peer() {
    /// An arbitrary point during discovery.
    const ELAPSED: u64 = 1000;

    let mut sim = Scenario::new(2);
    sim.node(Isolate, 1);
    sim.node(Start, 1);
    sim.run(ELAPSED);

    let remaining = DISCOVERY_TIMEOUT - ELAPSED;
    let (peers, end) = sim.election(1).discovery().expect("waiting");
    assert!(peers.contains(id(0)));
    assert_eq!(end.since(sim.world.now).0, remaining);
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, remaining);
}

/// Without journals, a peer that is down has no state to wait for.
#[test]
fn does_not_wait_for_refusing_peers() {
    let mut sim = Scenario::new(3);
    sim.node(Start, 2);
    let elapsed = sim.until_serving(2);
    assert_eq!(elapsed, 0);
}

#[test]
fn newest_journal_wins() {
    let mut sim = Scenario::converged(2);
    sim.world.journals = true;

    // Node 1 takes over, which gives it the newer journal.
    sim.node(Pause, 0);
    sim.until_serving(1);

    // After a full outage, the node with the older journal starts first. It waits for longer
    // than a failover would take.
    sim.node(Crash, 0);
    sim.node(Crash, 1);
    sim.node(Start, 0);
    sim.run(2 * FAILURE_TIMEOUT);
    sim.node(Start, 1);
    sim.until_serving(1);

    // Only node 1 is promoted after the initial promotion and the failover.
    assert_eq!(sim.promotions()[2..], [(1, PromotionReason::Restart)]);
}

#[test]
fn waits_for_newer_journal_of_leaving_peer() {
    let mut sim = Scenario::converged(2);
    sim.world.journals = true;

    // Node 0 grants a lock while node 1 is down, and then begins to shut down.
    sim.node(Crash, 1);
    sim.run(0);
    sim.node(Grant, 0);
    sim.node(Shutdown, 0);

    // Node 1 lacks the grant, so it waits until node 0 returns.
    sim.node(Start, 1);
    sim.always(LONG_RUN, |sim| sim.world.serving().is_empty());

    sim.node(Start, 0);
    sim.assert_converges();

    // Only node 0 is promoted after the initial promotion.
    assert_eq!(sim.promotions()[1..], [(0, PromotionReason::Restart)]);
}

/// A node that stops during a term renewal has persisted a term that it never used. That term must
/// not count as a sign that a peer has newer state.
#[test]
fn returning_client_ends_wait_after_an_interrupted_renewal() {
    let mut sim = outage_with_silent_peer();
    sim.world.hosts[0].term += 1;
    sim.node(Start, 0);

    return_client(&mut sim, 0);
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, RESTART_GRACE);
}

/// How far the last heartbeat of an absent peer is ahead of the starting node's journal.
#[derive(Default)]
struct PeerLead {
    terms: u32,
    entries: u64,
    /// The peer has restarted, so its term comes from its disk.
    recovered: bool,
}

/// Returns how long a restarted node waits for that peer once a client has returned.
fn wait_after_client_returns(lead: PeerLead) -> u64 {
    let mut sim = outage_with_silent_peer();
    sim.node(Start, 0);
    return_client(&mut sim, 0);

    // The peer's last heartbeat arrives just before a reset, so its state may have changed.
    let mut replica = sim.election(0).replica();
    replica.position.index += lead.entries;
    let heartbeat = Heartbeat {
        incarnation: UNKNOWN_INCARNATION,
        state: NodeState::Leaving,
        term: replica.position.term + lead.terms,
        replica,
        recovered: lead.recovered,
        ..Heartbeat::default()
    };
    sim.inject_heartbeat(1, 0, heartbeat);
    sim.inject(0, ElectionEvent::Link(id(1), LinkEvent::InboundClosed));

    sim.until_serving(0)
}

#[test]
fn returning_client_ends_wait_unless_a_peer_knows_newer_state() {
    let same_state = PeerLead::default();
    assert_eq!(wait_after_client_returns(same_state), RESTART_GRACE);

    let newer_term = PeerLead {
        terms: 1,
        ..PeerLead::default()
    };
    assert_eq!(wait_after_client_returns(newer_term), DISCOVERY_TIMEOUT);

    let newer_entry = PeerLead {
        entries: 1,
        ..PeerLead::default()
    };
    assert_eq!(wait_after_client_returns(newer_entry), DISCOVERY_TIMEOUT);

    // The peer has restarted after persisting a term for a handoff, and has never used that term.
    let unused_term = PeerLead {
        terms: 1,
        recovered: true,
        ..PeerLead::default()
    };
    assert_eq!(wait_after_client_returns(unused_term), RESTART_GRACE);
}

/// A peer that rejects the handshake may be active, so no timeout ends the wait for it.
#[test]
fn waits_while_rejected() {
    let mut sim = Scenario::new(2);
    reject_each_other(&mut sim, 0, 1);
    sim.node(Start, 1);
    sim.until_serving(1);

    sim.node(Start, 0);
    sim.always(2 * DISCOVERY_TIMEOUT, |sim| sim.world.serving() == [1]);

    // Once the peer is down, there is nothing to wait for, because it has no journal.
    sim.node(Crash, 1);
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
}

#[test]
fn each_rejection_restarts_the_wait() {
    let mut sim = Scenario::converged(2);
    sim.world.journals = true;

    // Node 1 restarts, and is rejected for longer than discovery would take.
    sim.node(Crash, 1);
    reject_each_other(&mut sim, 0, 1);
    sim.node(Start, 1);
    sim.run(2 * DISCOVERY_TIMEOUT);

    // The wait counts from the last rejection, which came at most one failure timeout before the
    // crash.
    sim.node(Crash, 0);
    let waited = sim.until_serving(1);
    let expected = DISCOVERY_TIMEOUT - FAILURE_TIMEOUT..=DISCOVERY_TIMEOUT;
    assert!(expected.contains(&waited), "{waited}");
}

#[test]
fn one_rejecting_node_blocks_startup() {
    let mut sim = Scenario::new(3);
    reject_each_other(&mut sim, 0, 2);
    reject_each_other(&mut sim, 1, 2);

    // Drop the first dials, so that none is refused.
    (0..3).for_each(|node| sim.node(Isolate, node));
    (0..3).for_each(|node| sim.node(Start, node));
    sim.step(Step::Heal);
    sim.always(2 * DISCOVERY_TIMEOUT, |sim| sim.world.serving().is_empty());

    sim.node(Crash, 2);
    let elapsed = sim.until_serving(0);
    assert_eq!(elapsed, 0);
}

#[test]
fn rejection_does_not_block_synced_standby() {
    let mut sim = Scenario::converged(2);
    reject_each_other(&mut sim, 0, 1);

    // Node 0 returns at once, so no dial is refused, and node 1 takes over after the timeout.
    sim.node(Crash, 0);
    sim.node(Start, 0);
    let elapsed = sim.until_serving(1);
    assert_eq!(elapsed, FAILURE_TIMEOUT);
    sim.always(2 * DISCOVERY_TIMEOUT, |sim| sim.world.serving() == [1]);
}

#[test]
fn does_not_redirect_to_unlisted_node() {
    let mut sim = Scenario::new(2);
    sim.node(Start, 1);

    // The peer follows a node that is not one of the two in this node's list.
    let unlisted = id(7);
    let any_incarnation = 1;
    let heartbeat = Heartbeat {
        incarnation: UNKNOWN_INCARNATION,
        state: NodeState::Standby,
        active: Some((unlisted, any_incarnation)),
        ..Heartbeat::default()
    };
    sim.inject_heartbeat(0, 1, heartbeat);

    assert_eq!(sim.election(1).node_state(), NodeState::Standby);
    assert_eq!(sim.mode(1), ServingMode::Defer);
    assert_eq!(sim.election(1).active(), None);
}

#[test]
fn empty_node_waits_for_journals() {
    let mut sim = Scenario::converged(3);
    sim.world.journals = true;
    (0..3).for_each(|node| sim.node(Crash, node));

    // The others return while the empty node is still waiting.
    sim.node(StartWiped, 2);
    sim.run(DISCOVERY_TIMEOUT - FAILURE_TIMEOUT);
    sim.node(Start, 0);
    sim.node(Start, 1);

    sim.assert_converges();

    // Only node 0 is promoted after the initial promotion.
    assert_eq!(sim.promotions()[1..], [(0, PromotionReason::Restart)]);
}

#[test]
fn empty_node_serves_alone_after_discovery() {
    let mut sim = Scenario::new(3);
    sim.world.journals = true;
    sim.node(Start, 2);
    let elapsed = sim.until_serving(2);
    assert_eq!(elapsed, DISCOVERY_TIMEOUT);
}
