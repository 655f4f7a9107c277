//! Health probes between all members.
//!
//! Raft's own messages show only that the leader can connect to a follower. To win an election and
//! to lead, a node must be able to open connections itself, and to send more than a heartbeat. So
//! every member probes every other, and both sides report their state.
//!
//! One task for each other member keeps a connection open, and sends a padded [`Probe`] on it at
//! each heartbeat interval. The results go to [`RaftNode::probes`]. Between probes, the task lends
//! the connection to calls that have no time for a dial (see [`crate::network`]).
//!
//! The reports also name the sender's cluster, and so reveal a `fairlock recover` to the nodes that
//! it left out. Those nodes stop, because they could otherwise form a second quorum under the same
//! cluster ID.

use crate::health::{Probe, ProbeReport};
use crate::network::{CALL_TIMEOUT_FACTOR, PeerConnection, PeerMessage, SharedCall};
use crate::node::RaftNode;
use crate::types::{decode_extensible, encode, lock};
use fairlock_engine::cluster::DialFailure;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Exceeds the usual MTU, so that a probe fails on a path that drops full-sized packets.
const PADDING_BYTES: usize = 1500;
/// The minimum time between log lines about a member, which fails every probe while it is down.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How often per heartbeat interval the probe tasks are matched to the membership.
const CHECKS_PER_HEARTBEAT: u32 = 5;

/// Probes the current members. Returns only if a recovery has replaced the cluster.
pub(crate) async fn run(node: &Arc<RaftNode>) -> io::Error {
    let config = node.config();
    let mut tasks = JoinSet::new();

    let cluster = node.network.cluster.get();
    if cluster.is_some_and(|cluster| cluster.is_recovered()) {
        for address in config.peers.iter().filter(|peer| **peer != config.address) {
            tasks.spawn(announce_recovery(node.clone(), address.clone()));
        }
    }

    let mut running = BTreeMap::<u64, AbortHandle>::new();
    loop {
        if let Some(peer) = lock(&node.probes).replaced_by() {
            return io::Error::other(format!(
                "`fairlock recover` has replaced this node's cluster with that of {peer}; start \
                 this node with an empty data directory, then run `fairlock member add {}`",
                config.address
            ));
        }

        // Keep one probe task running for each other member.
        let membership = node.metrics().membership_config;
        running.retain(|id, task| {
            let is_member = membership.get_node(id).is_some();
            if !is_member {
                task.abort();
                lock(&node.probes).remove(*id);
                lock(&node.network.probe_queues).remove(id);
            }
            is_member
        });

        for (&id, member) in membership.nodes().filter(|(id, _)| **id != node.network.id) {
            running.entry(id).or_insert_with(|| {
                lock(&node.probes).add(id);
                tasks.spawn(probe_member(node.clone(), id, member.address.clone()))
            });
        }

        while tasks.try_join_next().is_some() {}
        sleep(config.heartbeat_interval / CHECKS_PER_HEARTBEAT).await;
    }
}

/// Probes a configured peer for as long as this recovered node is the only member of its cluster.
///
/// If several directories were recovered by mistake, each node is alone in its cluster, and would
/// never contact the others. These probes let them compare generations, so that only one remains.
async fn announce_recovery(node: Arc<RaftNode>, address: String) {
    while node.metrics().membership_config.nodes().count() <= 1 {
        // The peer's ID is unknown, so expect this node's own. No peer has that ID, which makes the
        // call fail after one exchange of reports. That exchange is all that is needed.
        let _ = probe_until_error(&node, node.network.id, &address).await;
        sleep(node.config().heartbeat_interval).await;
    }
}

/// Probes a member until the task is aborted, and reconnects after each failure.
async fn probe_member(node: Arc<RaftNode>, id: u64, address: String) {
    let mut logged_at: Option<Instant> = None;
    loop {
        if let Err(error) = probe_until_error(&node, id, &address).await {
            let failure = DialFailure {
                peer: address.clone(),
                reason: error.to_string(),
            };
            if logged_at.is_none_or(|time| time.elapsed() >= LOG_INTERVAL) {
                logged_at = Some(Instant::now());
                tracing::debug!(peer = address, error = failure.reason, "probe failed");
            }

            let is_rejected = error.kind() == io::ErrorKind::InvalidData;
            lock(&node.probes).mark_failed(id, failure, is_rejected);
        }

        sleep(node.config().heartbeat_interval).await;
    }
}

/// Connects to a member and probes it until an error occurs. Between probes, the connection carries
/// the calls that arrive on its queue in `Network::probe_queues`.
async fn probe_until_error(node: &RaftNode, id: u64, address: &str) -> io::Result<()> {
    let limit = node.config().failure_timeout * CALL_TIMEOUT_FACTOR;
    let stream = timeout(limit, node.network.host.connect(address)).await??;
    let mut connection = PeerConnection::new(stream);
    let (queue, mut calls) = mpsc::channel(1);

    loop {
        probe_once(node, id, &mut connection).await?;

        // Other calls may use the connection only once a probe has shown that it works.
        lock(&node.network.probe_queues).insert(id, queue.clone());
        forward_calls(node, &mut calls, &mut connection).await?;
    }
}

/// Sends one probe and records the response. Fails unless member `id` has answered.
async fn probe_once(node: &RaftNode, id: u64, connection: &mut PeerConnection) -> io::Result<()> {
    let request = encode(&PeerMessage::Probe(Probe {
        padding: vec![0; PADDING_BYTES],
        report: node.report_to(id),
    }));
    let response = connection
        .exchange(&request, node.config().failure_timeout)
        .await?;
    let report: ProbeReport = decode_extensible(response)?;
    let responder = report.id;

    // Even the report of an unexpected node can reveal a recovery.
    let mut probes = lock(&node.probes);
    probes.record(report, node.network.cluster.get());
    if responder != id {
        return Err(io::Error::other("another node has this address"));
    }

    probes.mark_reached(id);
    Ok(())
}

/// Sends the queued `calls` on a probe connection until the next probe is due.
async fn forward_calls(
    node: &RaftNode,
    calls: &mut mpsc::Receiver<SharedCall>,
    connection: &mut PeerConnection,
) -> io::Result<()> {
    let config = node.config();
    let next_probe = Instant::now() + config.heartbeat_interval;

    while Instant::now() < next_probe
        && let Ok(Some((request, caller))) = timeout_at(next_probe, calls.recv()).await
    {
        if caller.is_closed() {
            continue;
        }

        // `exchange` waits for as long as the peer reports progress, so a call that waits for the
        // peer's disk would block the probes. The outer timeout closes the connection instead. The
        // caller then sees its channel close, and repeats the call on a connection of its own.
        let exchange = connection.exchange(&request, config.failure_timeout);
        let response = timeout(config.failure_timeout, exchange).await??;
        let _ = caller.send(response);
    }

    Ok(())
}
