//! Tests whether this node can open new connections to its peers (Raft mode 16).
//!
//! A stateful firewall can drop new connections while the [probes](crate::probe) continue on their
//! old ones. A healthy cluster makes no dials to detect that. A *check* starts only when the
//! application reports a failed dial, or when the leader reports that it accepts no connection.
//!
//! A check dials every member, and the probes report two results:
//!
//! - Each member learns whether the dial to it has failed. A leader that no majority can dial hands
//!   off, like one whose port is closed.
//! - A node that cannot dial a majority is [impaired](crate::health::ProbeReport::impaired). A new
//!   leader must dial its followers, so a handoff to this node would stop a cluster that still
//!   serves its connected clients.
//!
//! The dials stop after the TCP handshake, which the peer's kernel completes even if the peer is
//! full or behind with TLS handshakes. No open connection is closed, so a check cannot end a
//! quorum.

use crate::node::RaftNode;
use crate::types::lock;
use futures_util::future::join_all;
use std::convert::Infallible;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Runs a check for each address in `failed_dials`, and while a fault lasts. Checks are at least
/// `heartbeat_interval` apart.
pub(crate) async fn run(node: &RaftNode, mut failed_dials: mpsc::Receiver<String>) -> Infallible {
    loop {
        let is_requested = failed_dials
            .try_recv()
            .is_ok_and(|address| is_member(node, &address));

        if is_requested || has_lasting_fault(node) {
            check(node).await;
        } else {
            lock(&node.probes).forget_dial_checks();
        }

        sleep(node.config().heartbeat_interval).await;
    }
}

fn is_member(node: &RaftNode, address: &str) -> bool {
    let membership = node.metrics().membership_config;
    let mut members = membership.nodes();
    members.any(|(_, member)| member.address == address)
}

/// Returns whether the leader reports a fault of its port, or the last check failed for a member
/// that is running. Such a member must not lead again until a later check succeeds.
fn has_lasting_fault(node: &RaftNode) -> bool {
    let leader = node.metrics().current_leader;
    let probes = lock(&node.probes);
    let report = leader.and_then(|leader| probes.report(leader));
    report.is_some_and(|report| report.port_fault.is_some()) || probes.has_failed_dial_check()
}

/// Dials all other members at once, and records the results together. The leader must not learn
/// that its dial has failed before it can learn that the others have too.
async fn check(node: &RaftNode) {
    let membership = node.metrics().membership_config;
    let peers = membership.nodes().filter(|(id, _)| **id != node.network.id);

    let dials = peers.map(|(&id, member)| async move {
        let dial = node.network.host.test_dial(&member.address);
        let result = timeout(node.config().failure_timeout * 2, dial).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        (id, &member.address, result)
    });
    let results = join_all(dials).await;

    let mut probes = lock(&node.probes);
    for (id, address, result) in results {
        probes.record_dial_check(id, address, result);
    }
}
