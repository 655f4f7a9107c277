//! The safety properties, checked after every step.

use super::step::Step;
use super::world::{NewTerm, Node, World};
use crate::priority::election::{PromotionReason, ServingMode};
use crate::priority::message::NodeState;

macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        let holds: bool = $condition;
        if !holds {
            return Err(format!($($message)*));
        }
    };
}

/// Checks the transition from `before` to `after`, and describes the first violation.
pub(super) fn check(before: &World, step: Step, after: &World) -> Result<(), String> {
    for new in &after.new_terms {
        check_term(before, after, new)?;
        check_no_witness(before, after, new)?;
        check_not_rejected(after, new)?;
        if !after.split_allowed {
            check_replica(before, after, new)?;
        }
    }

    let serving = after.serving();
    ensure!(
        serving.len() <= 1 || after.split_allowed,
        "nodes {serving:?} serve at the same time"
    );

    for (index, node) in after.up() {
        ensure!(
            !(node.is_serving() && node.election.is_excluded()),
            "node {index} serves although it is excluded"
        );
    }

    // A timer that is still due after its tick would make the driver spin.
    if let Step::Tick(node) = step
        && let Some(deadline) = after.node(node).and_then(Node::deadline)
    {
        ensure!(
            deadline > after.now,
            "node {node} is still due after a tick"
        );
    }
    Ok(())
}

/// A new term is persisted, and exceeds every term that the node could know.
fn check_term(before: &World, after: &World, new: &NewTerm) -> Result<(), String> {
    let NewTerm { node, term, .. } = *new;
    ensure!(
        term <= after.hosts[node].term,
        "node {node} has not persisted term {term}"
    );
    ensure!(
        term > before.hosts[node].served_term,
        "node {node} reuses term {term}"
    );

    let known = new.received_term.max(new.replica.position.term);
    ensure!(
        term > known,
        "node {node} starts term {term} but knows of {known}"
    );

    // With a wall clock and no split brain, the term of a promotion also exceeds those in which
    // other nodes have served. A first start is exempt: two nodes that start empty within a second
    // may share a term, and their node IDs keep their tokens apart.
    let has_predecessor = new
        .reason
        .is_some_and(|reason| reason != PromotionReason::Start);
    if has_predecessor && before.wall_clocks && !after.split_allowed {
        let highest = before
            .hosts
            .iter()
            .filter(|host| !host.term_unknown)
            .map(|host| host.served_term)
            .max()
            .unwrap_or(0);
        ensure!(
            term > highest,
            "node {node} starts term {term} after {highest}"
        );
    }
    Ok(())
}

/// A handoff loses no entry, and an unsynced node never beats a synced one.
fn check_replica(before: &World, after: &World, new: &NewTerm) -> Result<(), String> {
    let NewTerm { node, replica, .. } = *new;

    if new.reason == Some(PromotionReason::Handoff) {
        // The predecessor wrote the last entry. Its log is final if it is still active.
        let predecessor = before
            .node(replica.position.node.into())
            .filter(|node| node.is_active());
        let complete = predecessor.is_none_or(|active| active.last() == replica.position);
        ensure!(
            replica.synced && complete,
            "the handoff to node {node} lost entries"
        );
    } else if !replica.synced {
        for (other, peer) in before.running() {
            let standby = matches!(
                peer.election.node_state(),
                NodeState::Standby | NodeState::Candidate
            );

            // A peer counts only if the promoted node had its latest heartbeat.
            let known = after.link(other, node).packets.is_empty()
                && before
                    .view(node, other)
                    .is_some_and(|status| status.eligible);
            ensure!(
                !(peer.synced && standby && known),
                "unsynced node {node} is promoted instead of {other}"
            );
        }
    }

    Ok(())
}

/// A rejecting peer may have the locks, so an unsynced node gives it `discovery_timeout` to restart
/// (Clustering 3). Without journals, that peer would return empty.
fn check_not_rejected(after: &World, new: &NewTerm) -> Result<(), String> {
    let node = new.node;
    let rejected_at = after.node(node).and_then(|node| node.rejected_at);
    if after.journals
        && !new.replica.synced
        && let Some(at) = rejected_at
    {
        ensure!(
            after.now >= at.after(after.timing.discovery_timeout),
            "node {node} is promoted soon after a rejection"
        );
    }
    Ok(())
}

/// Even in a partition, no node takes over while it reaches a *witness*: a peer that is in direct
/// contact with the serving node.
fn check_no_witness(before: &World, after: &World, new: &NewTerm) -> Result<(), String> {
    // A term advance and a handoff do not replace a node that seems to have failed.
    if matches!(new.reason, None | Some(PromotionReason::Handoff)) {
        return Ok(());
    }

    // The receiver of a drained link has every message, so its view of the sender is current.
    let open = |from, to| {
        let state = before.link(from, to).state;
        !state.is_faulty() && state.connection.is_some()
    };
    let drained = |from, to| open(from, to) && after.link(from, to).packets.is_empty();
    let node = new.node;

    for (witness, peer) in before.running() {
        let ServingMode::Redirect(active) = peer.election.mode() else {
            continue;
        };

        let active = active.index();
        let sees_active = before.node(active).is_some_and(Node::is_serving)
            && drained(active, witness)
            && drained(witness, active);
        let reachable =
            before.view(node, witness).is_some() && drained(witness, node) && open(node, witness);

        ensure!(
            !(sees_active && reachable),
            "node {node} takes over while {witness} reaches {active}"
        );
    }
    Ok(())
}
